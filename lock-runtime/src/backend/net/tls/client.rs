//! The TLS client, built on rustls. It neither installs nor requires a process-wide crypto
//! provider.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;

use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use super::reloading::Reloading;
use super::settings::{Pem, Tls};
use crate::backend::net::stream::Stream;
use crate::error::LockError;

/// The error text for when TLS is required but [`crypto_provider`] returns `None`.
pub(crate) const NO_PROVIDER: &str = "rustls has no crypto provider; enable the `tls-ring` or `tls-aws-lc-rs` feature \
                                      of `lock-runtime`, or call `CryptoProvider::install_default` before connecting";

#[derive(Clone)]
pub(crate) struct TlsClient(Arc<Reloading<ClientConfig>>);

impl TlsClient {
    /// Creates a client with the certificates in `tls`, or with those of the operating system.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if a certificate cannot be used, [`LockError::InvalidUrl`] if
    /// there is no crypto provider.
    pub(crate) fn new(tls: Option<&Tls>) -> Result<Self, LockError> {
        let provider = crypto_provider()
            .ok_or_else(|| crate::backend::invalid("scheme", format!("the URL requires TLS, but {NO_PROVIDER}")))?;
        let tls = tls.cloned().unwrap_or_default();
        Reloading::new(tls, move |tls| client_config(tls, &provider)).map(Self)
    }

    /// Performs the TLS handshake with `host` over `stream`.
    ///
    /// # Errors
    ///
    /// Returns the rustls error. [`advice`] explains how to fix it.
    pub(crate) async fn connect(&self, host: &str, stream: Box<dyn Stream>) -> io::Result<Box<dyn Stream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| {
            io::Error::other(
                "the host is not a valid DNS name or IP address; use a host name from the server's certificate",
            )
        })?;
        let connector = TlsConnector::from(self.0.current().await);
        Ok(Box::new(connector.connect(name, stream).await?))
    }
}

fn client_config(tls: &Tls, provider: &Arc<CryptoProvider>) -> Result<ClientConfig, LockError> {
    let trusted = if tls.accepts_any_certificate {
        None
    } else {
        Some(TrustedRoots::load(tls.ca.as_ref())?)
    };
    let verifier = Arc::new(Verifier {
        trusted,
        provider: Arc::clone(provider),
    });
    let config = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid(format!("the rustls crypto provider does not support TLS 1.2 or 1.3 ({error}); install a provider with the default cipher suites")))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    match &tls.client {
        None => Ok(config.with_no_client_auth()),
        Some((certificate, key)) => {
            let (chain, key) = load_identity(certificate, key)?;
            config.with_client_auth_cert(chain, key).map_err(invalid_identity)
        }
    }
}

/// Returns advice for a rustls error, or `None` if the error is not from rustls or there is no
/// advice.
pub(crate) fn advice(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    let inner = error.downcast_ref::<io::Error>()?.get_ref()?;
    Some(match inner.downcast_ref::<Error>()? {
        Error::InvalidCertificate(error) => certificate_advice(error),
        Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            "the server refused the TLS handshake; if it requires a client certificate, pass one to `Tls::client`; if \
             the server's key is ECDSA P-521, enable the `tls-aws-lc-rs` feature"
        }
        Error::InvalidMessage(_) => {
            "the server does not speak TLS on this port; begin the URL with `redis` instead of `rediss`"
        }
        Error::PeerIncompatible(_) | Error::AlertReceived(AlertDescription::ProtocolVersion) => {
            "the server and this client have no TLS version or cipher suite in common; check that the server allows \
             TLS 1.2 or 1.3"
        }
        Error::AlertReceived(_) => {
            "the server refused the TLS connection; if the server requires a client certificate, pass a trusted \
             certificate to `Tls::client`"
        }
        _ => return None,
    })
}

fn certificate_advice(error: &CertificateError) -> &'static str {
    match error {
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "the server's TLS certificate is not for this host name; change the URL to a name in its \
             `subjectAltName`, or reissue it with this name there (the common name does not count)"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the server's TLS certificate has expired; renew it, or check this machine's clock"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the server's TLS certificate is not valid yet; check this machine's clock"
        }
        // `BadSignature` can also mean an untrusted issuer: the client trusts an authority with the
        // issuer's name but a different key, for example an old version of that authority.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the server's TLS certificate is not trusted; pass the certificate of its issuer to `Tls::ca`"
        }
        _ if is_webpki(error, "UnsupportedCertVersion") => {
            "the server's TLS certificate has X.509 version 1, which cannot be verified; reissue it as version 3, with \
             the host name in the extension `subjectAltName`"
        }
        _ if is_webpki(error, IS_CA) => {
            "the server's TLS certificate is marked as a CA certificate; reissue it with `CA:FALSE`, or pass it to \
             `Tls::ca` if it is self-signed"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "the server's TLS certificate does not allow server authentication; reissue it with the extended key \
             usage `serverAuth`"
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "the server's TLS certificate has an unsupported signature algorithm; enable the `tls-aws-lc-rs` feature \
             if it is ECDSA, or reissue the certificate with SHA-256 (RSA-PSS also needs the OpenSSL option \
             `rsa_pss_saltlen:digest`)"
        }
        _ => "the server's TLS certificate failed verification; inspect it with `openssl x509 -text`",
    }
}

/// Returns the provider that the application installed, or else the one that our features select,
/// or else one that another crate has enabled.
pub(crate) fn crypto_provider() -> Option<Arc<CryptoProvider>> {
    CryptoProvider::get_default()
        .cloned()
        .or_else(|| linked::provider().map(Arc::new))
}

mod linked {
    use tokio_rustls::rustls::crypto::CryptoProvider;

    #[cfg(feature = "tls-aws-lc-rs")]
    pub(super) fn provider() -> Option<CryptoProvider> {
        Some(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider())
    }

    #[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc-rs")))]
    #[allow(
        deprecated,
        reason = "it has no post-quantum algorithms; whoever chooses `tls-ring` accepts that"
    )]
    pub(super) fn provider() -> Option<CryptoProvider> {
        Some(tokio_rustls::rustls::crypto::ring::default_provider())
    }

    #[cfg(not(any(feature = "tls-ring", feature = "tls-aws-lc-rs")))]
    pub(super) use by_name::provider;

    /// Finds a provider that another crate has enabled in rustls. `cfg` cannot test the features of
    /// a dependency, so this relies on name resolution. If rustls has the module `aws_lc_rs` or
    /// `ring`, the glob import in `provider` shadows the stub module of the same name below.
    /// Otherwise the stub is used, and yields `None`.
    #[cfg(not(any(feature = "tls-ring", feature = "tls-aws-lc-rs")))]
    mod by_name {
        use super::CryptoProvider;

        #[allow(
            unused_imports,
            deprecated,
            clippy::useless_conversion,
            reason = "depends on the features of rustls"
        )]
        pub(in super::super) fn provider() -> Option<CryptoProvider> {
            use tokio_rustls::rustls::crypto::*;
            // `from` takes both a provider of rustls and the `None` of a stub.
            let preferred = Option::<CryptoProvider>::from(aws_lc_rs::default_provider());
            preferred.or_else(|| Option::from(ring::default_provider()))
        }

        #[allow(dead_code, reason = "depends on the features of rustls")]
        mod aws_lc_rs {
            pub(super) fn default_provider() -> Option<super::CryptoProvider> {
                None
            }
        }

        #[allow(dead_code, reason = "depends on the features of rustls")]
        mod ring {
            pub(super) fn default_provider() -> Option<super::CryptoProvider> {
                None
            }
        }
    }
}

/// What a server certificate is checked against. It must be signed by one of `roots`, or be one of
/// the `named` certificates itself.
#[derive(Debug)]
pub(super) struct TrustedRoots {
    roots: RootCertStore,
    /// The certificates passed to `Tls::ca`. Empty if the system's authorities are used.
    named: Vec<CertificateDer<'static>>,
}

impl TrustedRoots {
    /// Loads `ca`, or the authorities of the operating system if `ca` is `None`.
    pub(super) fn load(ca: Option<&Pem>) -> Result<Self, LockError> {
        let mut roots = RootCertStore::empty();
        let named = match ca {
            Some(pem) => load_certificates(pem, "CA certificate")?,
            None => Vec::new(),
        };
        for certificate in &named {
            let problem = "the CA certificate is not a valid X.509 certificate; inspect it with `openssl x509 -text`";
            let added = roots.add(certificate.clone());
            added.map_err(|error| invalid(crate::backend::with_cause(problem, &error)))?;
        }
        if ca.is_none() {
            let system = rustls_native_certs::load_native_certs();
            // Skip certificates that rustls cannot parse; every system has some.
            let (added, _) = roots.add_parsable_certificates(system.certs);
            if added == 0 {
                let causes: Vec<String> = system.errors.iter().map(|error| format!(" ({error})")).collect();
                return Err(invalid(format!(
                    "verifying the server's TLS certificate needs CA certificates, but none were found on this \
                     system{}; install the package `ca-certificates`, or pass the server's CA certificate to `Tls::ca`",
                    causes.concat()
                )));
            }
        }
        Ok(Self { roots, named })
    }

    /// Lets rustls verify the server's chain. Returns its certificate, whose name is not checked
    /// yet.
    pub(super) fn verify_chain<'a>(
        &self,
        server: &'a CertificateDer<'a>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<ParsedCertificate<'a>, Error> {
        let parsed = ParsedCertificate::try_from(server)?;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms.all) {
            // Accept a certificate that is itself listed in `ca`, although it is marked as a CA or
            // has not signed itself. webpki reports both only after checking its validity period.
            Err(Error::InvalidCertificate(error))
                if self.named.contains(server)
                    && (is_webpki(&error, IS_CA) || error == CertificateError::BadSignature) => {}
            verified => verified?,
        }
        Ok(parsed)
    }
}

const IS_CA: &str = "CaUsedAsEndEntity";

/// Matches an error of webpki by its name, because webpki is not a direct dependency.
fn is_webpki(error: &CertificateError, name: &str) -> bool {
    matches!(error, CertificateError::Other(other) if other.to_string().contains(name))
}

#[derive(Debug)]
struct Verifier {
    /// If this is `None`, every certificate is accepted.
    trusted: Option<TrustedRoots>,
    provider: Arc<CryptoProvider>,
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
        if let Some(roots) = &self.trusted {
            let algorithms = &self.provider.signature_verification_algorithms;
            verify_server_name(
                &roots.verify_chain(end_entity, intermediates, now, algorithms)?,
                server_name,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Loads the client's certificate chain and private key. As in libpq, the key may be PEM or DER.
pub(super) fn load_identity(
    certificate: &Pem,
    key: &Pem,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), LockError> {
    let key = read(key, "client's private key")?;
    let text = without_byte_order_marks(&key);
    let parsed = PrivateKeyDer::from_pem_slice(text.as_bytes()).or_else(|_| PrivateKeyDer::try_from(key));
    let key = parsed.map_err(|_| invalid_pem("client's private key", &text))?;
    Ok((load_certificates(certificate, "client's certificate")?, key))
}

fn read(pem: &Pem, what: &str) -> Result<Vec<u8>, LockError> {
    match pem {
        Pem::Text(text) => Ok(text.clone()),
        // The error below would put a private key into the log.
        Pem::File(path) if path.to_string_lossy().contains("-----BEGIN") => Err(invalid(format!(
            "the path of the {what} is PEM text; pass text to `Tls::ca` or `Tls::client`"
        ))),
        Pem::File(path) => std::fs::read(path)
            .map_err(|error| invalid(format!("cannot read the {what} from `{}`: {error}", path.display()))),
    }
}

fn load_certificates(pem: &Pem, what: &str) -> Result<Vec<CertificateDer<'static>>, LockError> {
    let text = without_byte_order_marks(&read(pem, what)?);
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(invalid_pem(what, &text)),
    }
}

/// The parser would skip a section that follows such a mark. A bundle that was joined from several
/// files can have one before each section.
fn without_byte_order_marks(pem: &[u8]) -> String {
    String::from_utf8_lossy(pem).replace('\u{feff}', "")
}

fn invalid_pem(what: &str, text: &str) -> LockError {
    let is_misplaced =
        |line: &str| line.contains("-----") && !(line.starts_with('-') && line.matches("-----").count() == 2);
    let cause = if text.contains("-\0-\0") {
        "it is in UTF-16; save it as UTF-8"
    } else if text.lines().any(is_misplaced) {
        "it is indented or has lost its line breaks; put each `-----BEGIN` and `-----END` at the start of its own line"
    } else if text.contains("ENCRYPTED") {
        "it is encrypted; decrypt it with `openssl pkey -in client.key -out plain.key`"
    } else if text.contains("-----BEGIN") {
        "its PEM is damaged, or has something else; check that it is the right file, and complete"
    } else {
        "expected PEM, which begins with `-----BEGIN`"
    };
    invalid(format!("cannot parse the {what}: {cause}"))
}

pub(super) fn invalid_identity(error: Error) -> LockError {
    match error {
        Error::InconsistentKeys(_) => invalid("the client's private key does not match its certificate"),
        error => invalid(format!("cannot use the client's certificate and private key: {error}")),
    }
}

/// Builds an error for the `tls` option. `reason` must not quote a certificate or key.
pub(super) fn invalid(reason: impl Into<String>) -> LockError {
    LockError::invalid_option(None, "tls", reason)
}
