//! A TLS configuration that accepts the certificates that libpq accepts.
//!
//! rustls rejects X.509 version 1 certificates, and never looks for the host name in the common
//! name (CN). But the commands in the PostgreSQL manual ("Creating Certificates") put the host name
//! only in the CN, and with OpenSSL before 3.2 they create version 1 certificates. This module
//! accepts both kinds. It also checks the key usage of certificates, which rustls ignores.

use std::net::IpAddr;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};
use x509_cert::Certificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::der::{Decode, Encode, EncodeValue};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName};
use x509_cert::spki::AlgorithmIdentifierOwned;

use super::Tls;
use super::client::{invalid, invalid_identity, load_roots, parse_identity, warn_of_any_certificate};
use crate::error::LockError;

/// Which checks to run on the server's certificate. Even with `Nothing`, the handshake signature is
/// verified: SCRAM channel binding is only secure if the server has proved that it owns the
/// certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verify {
    Nothing,
    Chain,
    ChainAndName,
}

/// The TLS configuration that all hosts of a URL share.
pub(crate) struct SharedConfig {
    config: ClientConfig,
    verifier: Verifier,
}

impl SharedConfig {
    /// If `tls.ca` is not set, the server's certificate is checked against the certificate
    /// authorities of the operating system.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if a certificate cannot be used.
    pub(crate) fn new(
        tls: &Tls,
        mut verify: Verify,
        versions: &[&'static SupportedProtocolVersion],
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, LockError> {
        if tls.accepts_any_certificate {
            warn_of_any_certificate();
            verify = Verify::Nothing;
        }
        let (roots, named) = match verify {
            Verify::Nothing => (RootCertStore::empty(), Vec::new()),
            Verify::Chain | Verify::ChainAndName => load_roots(tls.ca.as_deref())?,
        };
        let authority = |(index, anchor)| Authority {
            anchor,
            certificate: named.get(index).and_then(|der| parse(der).ok()),
        };
        let verifier = Verifier {
            verify,
            host: String::new(),
            authorities: roots.roots.into_iter().enumerate().map(authority).collect(),
            named,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(versions)
            .map_err(|error| invalid(format!("the rustls crypto provider does not support the requested TLS versions ({error}); install a provider with the default cipher suites")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier.clone()));
        let mut config = match &tls.client {
            Some((certificate, key)) => builder.with_client_cert_resolver(identity(certificate, key, provider)?),
            None => builder.with_no_client_auth(),
        };
        // Announce `postgresql` as the application protocol (ALPN). The server requires that when
        // the client uses `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        // Resuming a session skips the certificate check. That is unsafe here, because `for_host`
        // may give different hosts the same server name.
        config.resumption = Resumption::disabled();
        Ok(Self { config, verifier })
    }

    /// Returns the configuration for `host`, and the server name to pass to rustls.
    ///
    /// libpq accepts any text as a host, such as Cloud SQL's `project:instance`, but rustls accepts
    /// only DNS names and IP addresses. For other hosts, rustls gets a placeholder, which is
    /// neither sent to the server nor compared with its certificate.
    pub(crate) fn for_host<'a>(&self, host: &'a str) -> (ClientConfig, &'a str) {
        let mut config = self.config.clone();
        let verifier = Verifier {
            host: host.to_owned(),
            ..self.verifier.clone()
        };
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        let is_valid = ServerName::try_from(host).is_ok();
        config.enable_sni = is_valid;
        (config, if is_valid { host } else { "placeholder.invalid" })
    }
}

fn identity(certificate: &[u8], key: &[u8], provider: &CryptoProvider) -> Result<Arc<SingleCertAndKey>, LockError> {
    let (chain, key) = parse_identity(certificate, key)?;
    let key = provider.key_provider.load_private_key(key).map_err(|error| {
        invalid(format!(
            "the crypto provider cannot use the client's private key ({error}); use RSA with 2048 to 4096 bits, or ECDSA with P-256 or P-384"
        ))
    })?;
    let identity = check_keys(CertifiedKey::new(chain, key)).map_err(invalid_identity)?;
    Ok(Arc::new(identity.into()))
}

/// Checks that the private key belongs to the certificate. Unlike the check in rustls, this also
/// works for X.509 version 1 certificates.
fn check_keys(identity: CertifiedKey) -> Result<CertifiedKey, Error> {
    let certified = public_key(identity.end_entity_cert()?)?;
    if identity.key.public_key().is_some_and(|own| *own != *certified) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(identity)
}

#[derive(Debug)]
struct Authority {
    anchor: TrustAnchor<'static>,
    /// The authority's full certificate, if the user has configured it. `None` if the authority
    /// comes from the operating system.
    certificate: Option<Certificate>,
}

#[derive(Debug, Clone)]
struct Verifier {
    verify: Verify,
    /// The name that the server's certificate must have. [`SharedConfig::for_host`] sets it.
    host: String,
    authorities: Arc<[Authority]>,
    /// The CA certificates that the user has configured. Empty if the system's authorities are
    /// used.
    named: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Returns the trusted authorities, except those whose certificate is not valid at `now` or may
    /// not issue certificates. OpenSSL rejects such an authority, but rustls checks neither.
    fn usable_authorities(&self, now: UnixTime) -> impl Iterator<Item = &Authority> {
        let is_usable = move |certificate| check_validity(certificate, now).is_ok() && may_issue(certificate);
        let authorities = self.authorities.iter();
        authorities.filter(move |authority| authority.certificate.as_ref().is_none_or(is_usable))
    }

    fn verify_chain(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let certificate = parse(server).ok();
        if certificate.as_ref().is_some_and(|server| !may_serve(server)) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        let parsed = match (ParsedCertificate::try_from(server), &certificate) {
            (Ok(parsed), _) => parsed,
            (Err(_), Some(old)) if old.tbs_certificate.extensions.is_none() => return self.verify_directly(old, now),
            (Err(error), _) => return Err(error),
        };
        // A server certificate that the user has configured as a root needs no issuer.
        if let Some(root) = &certificate
            && self.named.contains(server)
            && (is_authority(root) || root.tbs_certificate.subject == root.tbs_certificate.issuer)
        {
            return check_validity(root, now);
        }
        let anchors = self.usable_authorities(now).map(|authority| authority.anchor.clone());
        let roots = anchors.collect();
        let mut issuers = intermediates.to_vec();
        issuers.retain(|der| parse(der).ok().is_none_or(|issuer| may_issue(&issuer)));
        let verified = verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &issuers, now, self.algorithms.all);
        // If the server's certificate has the CA flag, also try `verify_directly`. rustls rejects
        // such a certificate, but OpenSSL, which libpq uses, allows the flag.
        match certificate.filter(is_authority) {
            Some(server) if self.verify_directly(&server, now).is_ok() => Ok(()),
            _ => verified,
        }
    }

    /// Verifies a certificate that rustls rejects, because it has X.509 version 1 or the CA flag.
    /// It must be signed directly by a CA that the user has configured. Intermediate certificates
    /// and CAs with name constraints are not supported.
    fn verify_directly(&self, server: &Certificate, now: UnixTime) -> Result<(), Error> {
        check_validity(server, now)?;
        let signed = server.tbs_certificate.to_der().map_err(bad_encoding)?;
        let signature = server.signature.raw_bytes();
        let supported = self.algorithms.all.iter().copied();
        let algorithms = supported
            .clone()
            .filter(|known| is(&server.signature_algorithm, &known.signature_alg_id()));
        let is_issuer = |issuer: &Certificate| {
            issuer.tbs_certificate.subject == server.tbs_certificate.issuer
                && has_signed(issuer, algorithms.clone(), &signed, signature)
        };
        let is_trusted = self.usable_authorities(now).any(|authority| {
            authority.anchor.name_constraints.is_none() && authority.certificate.as_ref().is_some_and(is_issuer)
        });
        if is_trusted {
            Ok(())
        } else if algorithms.count() > 0 {
            Err(CertificateError::UnknownIssuer.into())
        } else {
            Err(Error::InvalidCertificate(
                CertificateError::UnsupportedSignatureAlgorithmContext {
                    signature_algorithm_id: server.signature_algorithm.to_der().map_err(bad_encoding)?,
                    supported_algorithms: supported.map(|known| known.signature_alg_id()).collect(),
                },
            ))
        }
    }

    fn verify_name(&self, server: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        let host = self.host.as_str();
        let verified = match (ParsedCertificate::try_from(server), ServerName::try_from(host)) {
            (Ok(parsed), Ok(name)) => verify_server_name(&parsed, &name),
            _ => Err(CertificateError::NotValidForName.into()),
        };
        // If rustls found no matching name, try the extra names that libpq accepts, such as the
        // common name (`has_other_name`). Nothing checks these names against a CA's name
        // constraints, so accept them only if no CA has name constraints. That can be checked only
        // for CAs that the user has configured (`named`), not for the system's CAs.
        let is_unconstrained = |der: &CertificateDer<'_>| {
            parse(der).is_ok_and(|issuer| matches!(issuer.tbs_certificate.get::<NameConstraints>(), Ok(None)))
        };
        let is_valid = verified.is_err()
            && !self.named.is_empty()
            && self.named.iter().chain(intermediates).all(is_unconstrained)
            && parse(server).is_ok_and(|server| has_other_name(&server, host));
        if is_valid { Ok(()) } else { verified }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verify != Verify::Nothing {
            self.verify_chain(end_entity, intermediates, now)?;
        }
        if self.verify == Verify::ChainAndName {
            self.verify_name(end_entity, intermediates)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(cert).is_ok() {
            return verify_tls12_signature(message, cert, dss, &self.algorithms);
        }
        let schemes = self.algorithms.mapping.iter().filter(|entry| entry.0 == dss.scheme);
        let algorithms = schemes.flat_map(|(_, algorithms)| algorithms.iter().copied());
        if has_signed(&parse(cert)?, algorithms, message, dss.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(cert).is_ok() {
            return verify_tls13_signature(message, cert, dss, &self.algorithms);
        }
        verify_tls13_signature_with_raw_key(message, &public_key(cert)?.into(), dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn is_authority(certificate: &Certificate) -> bool {
    matches!(
        certificate.tbs_certificate.get(),
        Ok(Some((_, BasicConstraints { ca: true, .. })))
    )
}

/// Returns true if the certificate may sign server certificates. Also accepts old root
/// certificates, which lack the CA flag.
fn may_issue(certificate: &Certificate) -> bool {
    let fields = &certificate.tbs_certificate;
    let is_old_root = matches!(fields.get::<BasicConstraints>(), Ok(None))
        && (fields.extensions.is_none() || matches!(fields.get::<KeyUsage>(), Ok(Some(_))));
    (is_authority(certificate) || is_old_root) && allows(certificate, KeyUsage::key_cert_sign)
}

/// Returns true if a TLS server may present the certificate.
fn may_serve(certificate: &Certificate) -> bool {
    allows(certificate, |usage| {
        usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
    })
}

/// Returns true if the certificate's key usage satisfies `is_enough`, and its extended key usage
/// includes TLS servers. A missing extension allows everything (RFC 5280, 4.2.1.3 and 4.2.1.12).
fn allows(certificate: &Certificate, is_enough: impl Fn(&KeyUsage) -> bool) -> bool {
    let fields = &certificate.tbs_certificate;
    let (Ok(usage), Ok(purposes)) = (fields.get::<KeyUsage>(), fields.get::<ExtendedKeyUsage>()) else {
        return false;
    };
    usage.is_none_or(|(_, usage)| is_enough(&usage))
        && purposes.is_none_or(|(_, purposes)| purposes.0.contains(&ID_KP_SERVER_AUTH))
}

/// Returns true if the certificate names `host` in a way that libpq accepts and rustls does not:
///
/// - The certificate lists `host` as a DNS name, although `host` is an IP address or is malformed.
/// - `host` matches the common name, and the certificate has no subject alternative name of the
///   same type as `host` (DNS name or IP address).
fn has_other_name(server: &Certificate, host: &str) -> bool {
    let Ok(extension) = server.tbs_certificate.get::<SubjectAltName>() else {
        return false;
    };
    let alternatives = extension.map_or(Vec::new(), |(_, names)| names.0);
    let is_address = host.parse::<IpAddr>().is_ok();
    let is_host = |name: &[u8]| match (name.strip_prefix(b"*."), host.split_once('.')) {
        (Some(domain), Some((label, parent))) => {
            !is_address && !label.is_empty() && !parent.is_empty() && domain.eq_ignore_ascii_case(parent.as_bytes())
        }
        _ => name.eq_ignore_ascii_case(host.as_bytes()),
    };
    let mut has_same_kind = false;
    for name in &alternatives {
        match name {
            GeneralName::DnsName(name) if is_host(name.as_bytes()) => return true,
            GeneralName::DnsName(_) => has_same_kind |= !is_address,
            GeneralName::IpAddress(_) => has_same_kind |= is_address,
            _ => {}
        }
    }
    let mut attributes = server.tbs_certificate.subject.0.iter().flat_map(|part| part.0.iter());
    let common_name = attributes.find(|attribute| attribute.oid == COMMON_NAME);
    !has_same_kind && common_name.is_some_and(|name| is_host(name.value.value()))
}

fn has_signed(
    signer: &Certificate,
    algorithms: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.tbs_certificate.subject_public_key_info;
    let bytes = key.subject_public_key.raw_bytes();
    let mut suitable = algorithms.filter(|known| is(&key.algorithm, &known.public_key_alg_id()));
    suitable.any(|algorithm| algorithm.verify_signature(bytes, message, signature).is_ok())
}

/// Returns true if `algorithm` and `identifier` name the same algorithm. `identifier` comes from
/// rustls, which stores it as DER without the outer tag and length.
fn is(algorithm: &AlgorithmIdentifierOwned, identifier: &[u8]) -> bool {
    let mut encoded = Vec::new();
    algorithm.encode_value(&mut encoded).is_ok() && encoded == identifier
}

fn check_validity(certificate: &Certificate, now: UnixTime) -> Result<(), Error> {
    let validity = &certificate.tbs_certificate.validity;
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        Err(CertificateError::NotValidYet.into())
    } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        Err(CertificateError::Expired.into())
    } else {
        Ok(())
    }
}

/// Returns the certificate's `SubjectPublicKeyInfo` as DER.
fn public_key(certificate: &CertificateDer<'_>) -> Result<Vec<u8>, Error> {
    if let Ok(parsed) = ParsedCertificate::try_from(certificate) {
        return Ok(parsed.subject_public_key_info().to_vec());
    }
    let key = parse(certificate)?.tbs_certificate.subject_public_key_info;
    key.to_der().map_err(bad_encoding)
}

fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::from_der(certificate).map_err(bad_encoding)
}

fn bad_encoding(_: x509_cert::der::Error) -> Error {
    CertificateError::BadEncoding.into()
}
