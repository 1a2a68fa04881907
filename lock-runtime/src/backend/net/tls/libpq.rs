//! A TLS configuration that accepts the certificates that libpq accepts.
//!
//! rustls rejects X.509 version 1 certificates, and never looks for the host name in the common
//! name (CN). But the commands in the PostgreSQL manual ("Creating Certificates") put the host name
//! only in the CN, and with OpenSSL before 3.2 they create version 1 certificates. This module
//! accepts both kinds.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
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
use x509_cert::der::{Decode, Encode, EncodeValue};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{NameConstraints, SubjectAltName};
use x509_cert::spki::AlgorithmIdentifierOwned;

use super::Tls;
use super::client::{invalid, load_roots, parse_identity, warn_of_any_certificate};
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

/// Builds the rustls configuration for PostgreSQL connections. If `tls.ca` is not set, the server's
/// certificate is checked against the certificate authorities of the operating system.
///
/// # Errors
///
/// [`LockError::InvalidOption`] if a certificate cannot be used.
pub(crate) fn client_config(
    tls: &Tls,
    mut verify: Verify,
    versions: &[&'static SupportedProtocolVersion],
    provider: &Arc<CryptoProvider>,
) -> Result<ClientConfig, LockError> {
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
        authorities: roots.roots.into_iter().enumerate().map(authority).collect(),
        named,
        algorithms: provider.signature_verification_algorithms,
    };
    let config = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)
        .map_err(|error| invalid(format!("the rustls crypto provider does not support the requested TLS versions ({error}); install a provider with the default cipher suites")))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some((certificate, key)) = &tls.client else {
        return Ok(config.with_no_client_auth());
    };
    let (chain, key) = parse_identity(certificate, key)?;
    let key = provider.key_provider.load_private_key(key);
    let identity = key.and_then(|key| check_keys(CertifiedKey::new(chain, key)));
    let identity = identity.map_err(|error| {
        invalid(format!(
            "the client's certificate and private key cannot be used ({error}); check that they belong together"
        ))
    })?;
    Ok(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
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

#[derive(Debug)]
struct Verifier {
    verify: Verify,
    authorities: Vec<Authority>,
    /// The CA certificates that the user has configured. Empty if the system's authorities are
    /// used.
    named: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Returns the trusted authorities, except those whose certificate is not valid at `now`.
    /// OpenSSL rejects an expired authority, but rustls does not check its dates.
    fn current_authorities(&self, now: UnixTime) -> impl Iterator<Item = &Authority> {
        let is_current = move |certificate| check_validity(certificate, now).is_ok();
        let authorities = self.authorities.iter();
        authorities.filter(move |authority| authority.certificate.as_ref().is_none_or(is_current))
    }

    fn verify_chain(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = match ParsedCertificate::try_from(server) {
            Ok(parsed) => parsed,
            Err(error) => match parse(server) {
                Ok(old) if old.tbs_certificate.extensions.is_none() => return self.verify_version_1(&old, now),
                _ => return Err(error),
            },
        };
        let anchors = self.current_authorities(now).map(|authority| authority.anchor.clone());
        let roots = anchors.collect();
        match verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, self.algorithms.all) {
            // rustls rejects a self-signed server certificate that has the CA flag. If the user has
            // configured exactly this certificate as trusted, check only its dates.
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if self.named.contains(server) => {
                check_validity(&parse(server)?, now)
            }
            verified => verified,
        }
    }

    /// Verifies an X.509 version 1 certificate, which rustls cannot parse. It must be signed
    /// directly by a CA that the user has configured. Intermediate certificates and CAs with name
    /// constraints are not supported.
    fn verify_version_1(&self, server: &Certificate, now: UnixTime) -> Result<(), Error> {
        check_validity(server, now)?;
        let signed = server.tbs_certificate.to_der().map_err(bad_encoding)?;
        let signature = server.signature.raw_bytes();
        let is_issuer = |issuer: &Certificate| {
            let algorithms = self.algorithms.all.iter().copied();
            let algorithms = algorithms.filter(|known| is(&server.signature_algorithm, &known.signature_alg_id()));
            issuer.tbs_certificate.subject == server.tbs_certificate.issuer
                && has_signed(issuer, algorithms, &signed, signature)
        };
        let is_trusted = self.current_authorities(now).any(|authority| {
            authority.anchor.name_constraints.is_none() && authority.certificate.as_ref().is_some_and(is_issuer)
        });
        is_trusted.then_some(()).ok_or(CertificateError::UnknownIssuer.into())
    }

    fn verify_name(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
    ) -> Result<(), Error> {
        let verified = match ParsedCertificate::try_from(server) {
            Ok(parsed) => verify_server_name(&parsed, host),
            Err(_) => Err(CertificateError::NotValidForName.into()),
        };
        // If rustls found no matching name, try the extra names that libpq accepts, such as the
        // common name. Nothing checks those against a CA's name constraints, so accept them only if
        // no CA has such constraints.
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
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verify != Verify::Nothing {
            self.verify_chain(end_entity, intermediates, now)?;
        }
        if self.verify == Verify::ChainAndName {
            self.verify_name(end_entity, intermediates, server_name)?;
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

/// Returns true if the certificate names `host` in a way that libpq accepts and rustls does not:
///
/// - `host` is an IP address, and the certificate lists it as a DNS name.
/// - `host` matches the common name, and the certificate has no subject alternative name of the
///   same type as `host` (DNS name or IP address).
fn has_other_name(server: &Certificate, host: &ServerName<'_>) -> bool {
    let Ok(extension) = server.tbs_certificate.get::<SubjectAltName>() else {
        return false;
    };
    let alternatives = extension.map_or(Vec::new(), |(_, names)| names.0);
    let (is_address, host) = (matches!(host, ServerName::IpAddress(_)), host.to_str());
    let is_host = |name: &[u8]| match (name.strip_prefix(b"*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) => !is_address && domain.eq_ignore_ascii_case(parent.as_bytes()),
        _ => name.eq_ignore_ascii_case(host.as_bytes()),
    };
    let mut has_same_kind = false;
    for name in &alternatives {
        match name {
            GeneralName::DnsName(name) if is_address && is_host(name.as_bytes()) => return true,
            GeneralName::DnsName(_) => has_same_kind |= !is_address,
            GeneralName::IpAddress(_) => has_same_kind |= is_address,
            _ => {}
        }
    }
    let mut attributes = server.tbs_certificate.subject.0.iter().flat_map(|part| part.0.iter());
    let common_name = attributes.find(|attribute| attribute.oid == COMMON_NAME);
    !has_same_kind && common_name.is_some_and(|name| is_host(name.value.value()))
}

/// Returns true if `signature` is a valid signature of `message` by the key of `signer`, using one
/// of `algorithms`.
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
