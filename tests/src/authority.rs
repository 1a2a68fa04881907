//! A private certificate authority, and Redis servers with its certificates.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::SystemTime;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

use crate::RedisServer;
use crate::server::Config;

/// A certificate authority that only this test trusts.
#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    folder: TempDir,
}

/// A certificate and its key, as PEM.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl Authority {
    /// Creates an authority with a new key.
    pub fn new() -> Authority {
        let mut authority = CertificateParams::new(Vec::new()).unwrap();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // The authority needs a name of its own, or the certificates that it issues would look self-signed.
        static COUNT: AtomicU32 = AtomicU32::new(1);
        let name = format!("authority {}", COUNT.fetch_add(1, Ordering::Relaxed));
        authority.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let pem = authority.self_signed(&key).unwrap().pem();
        Authority {
            issuer: Issuer::new(authority, key),
            pem,
            folder: tempfile::tempdir().unwrap(),
        }
    }

    /// The authority's own certificate, as PEM.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Issues a certificate for these names and addresses.
    pub fn identity(&self, names: &[&str]) -> Identity {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        self.issue(&CertificateParams::new(names).unwrap())
    }

    /// Issues a certificate for this user, which expires at `end`.
    pub fn client_until(&self, user: &str, end: SystemTime) -> Identity {
        let mut client = CertificateParams::new(Vec::new()).unwrap();
        client.distinguished_name.push(DnType::CommonName, user);
        client.not_after = end.into();
        self.issue(&client)
    }

    fn issue(&self, parameters: &CertificateParams) -> Identity {
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer);
        Identity {
            certificate: certificate.unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    /// Starts a TLS-only server for 127.0.0.1 and localhost, which requires a client certificate
    /// from this authority.
    pub fn server_for_known_clients(&self) -> RedisServer {
        self.server_with(|_| {})
    }

    /// Like [`Authority::server_for_known_clients`], with additional directives.
    pub fn server_with(&self, configure: impl FnOnce(&mut Config)) -> RedisServer {
        let [certificate, key, authority] = self.server_files();
        RedisServer::start_with(|config| {
            config.tls_for_known_clients(&certificate, &key, &authority);
            configure(config);
        })
    }

    /// Returns the files of a server for 127.0.0.1 and localhost: its certificate, its key, and this
    /// authority's certificate.
    pub fn server_files(&self) -> [PathBuf; 3] {
        let identity = self.identity(&["127.0.0.1", "localhost"]);
        [
            self.file("server.pem", &identity.certificate),
            self.file("server.key", &identity.key),
            self.file("ca.pem", &self.pem),
        ]
    }

    fn file(&self, name: &str, content: &str) -> PathBuf {
        let path = self.folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    }
}

impl Default for Authority {
    fn default() -> Self {
        Authority::new()
    }
}
