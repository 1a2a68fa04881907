//! Certificates are renewed on disk while a service runs.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use lock_runtime::jobs::JobOutcome;
use lock_runtime::{LockError, LockManager, LockManagerBuilder, Tls, distributed_lock};
use lock_test_postgres::PostgresServer;
use lock_tests::common::LONG;
use lock_tests::traces::Traces;
use lock_tests::{Authority, Backend, RedisServer, Server, TIMEOUT, eventually, on_each_server, spawn, within};
use tempfile::TempDir;

/// Enough for a busy machine to connect before the certificate expires.
const LIFETIME: Duration = Duration::from_secs(12);

/// A server that requires a client certificate.
enum TlsServer {
    Redis(RedisServer),
    Postgres(PostgresServer),
}

impl TlsServer {
    fn start(backend: Backend, authority: &Authority) -> Self {
        match backend {
            Backend::Redis => Self::Redis(authority.server_for_known_clients()),
            Backend::Postgres => {
                let mut server = PostgresServer::start();
                write_certificates(&server, authority);
                server.write("pg_hba.conf", "local all all trust\nhostssl all all all cert\n");
                server.sql("ALTER SYSTEM SET ssl_ca_file = 'root.crt'");
                server.set("ssl", "on");
                Self::Postgres(server)
            }
        }
    }

    /// Gives the server a certificate of `authority`, and lets it trust only that one.
    fn move_to(&mut self, authority: &Authority) {
        match self {
            Self::Redis(server) => {
                let files = authority.server_files();
                let [certificate, key, root] = files.each_ref().map(|path| path.to_str().unwrap());
                let settings = [
                    "tls-cert-file",
                    certificate,
                    "tls-key-file",
                    key,
                    "tls-ca-cert-file",
                    root,
                ];
                server.cli(&[&["CONFIG", "SET"], &settings[..]].concat());
            }
            Self::Postgres(server) => {
                write_certificates(server, authority);
                server.restart();
            }
        }
    }

    fn cut_sessions(&self) -> usize {
        match self {
            Self::Redis(server) => server.cut_sessions(),
            Self::Postgres(server) => server.cut_sessions(),
        }
    }

    fn builder(&self, files: &Files) -> LockManagerBuilder {
        let [root, certificate, key] = ["ca.crt", "tls.crt", "tls.key"].map(|name| files.path(name));
        match self {
            Self::Redis(server) => LockManager::builder()
                .url(format!("rediss://127.0.0.1:{}", server.port()))
                .tls(Tls::new().ca_file(root).client_files(certificate, key)),
            Self::Postgres(server) => LockManager::builder().url(format!(
                "{}?sslrootcert={}&sslcert={}&sslkey={}",
                server.url(),
                root.display(),
                certificate.display(),
                key.display()
            )),
        }
    }
}

fn write_certificates(server: &PostgresServer, authority: &Authority) {
    let identity = authority.identity(&["127.0.0.1"]);
    server.write("server.crt", &identity.certificate);
    server.write("server.key", &identity.key);
    server.write("root.crt", authority.pem());
}

/// The client's files.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns when the new certificate expires.
    fn renew(&self, authority: &Authority, lifetime: Duration) -> SystemTime {
        let end = SystemTime::now() + lifetime;
        let identity = authority.client_until("shop", end);
        fs::write(self.path("ca.crt"), authority.pem()).unwrap();
        fs::write(self.path("tls.crt"), identity.certificate).unwrap();
        fs::write(self.path("tls.key"), identity.key).unwrap();
        end
    }
}

#[distributed_lock(key = "renewed certificate", on_conflict = "queue", manager = locks)]
async fn job(#[state] locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

async fn run_job(locks: &LockManager) {
    let queue = locks.queue();
    let job_id = queue.enqueue(job(locks)).await.unwrap();
    let outcome = within(TIMEOUT, "the job", queue.wait(job_id)).await;
    assert_eq!(outcome.unwrap(), JobOutcome::Done);
}

#[on_each_server]
#[tokio::test]
async fn lease_and_jobs_outlast_renewals_of_client_certificate_and_root(backend: Backend) {
    let (authority, files) = (Authority::new(), Files::new());
    let mut server = TlsServer::start(backend, &authority);
    let mut expires = files.renew(&authority, LIFETIME);
    let locks = server.builder(&files).connect().await.unwrap();
    let guard = locks.lock("held").ttl(LIFETIME).acquire().await.unwrap();
    spawn(locks.worker().state(locks.clone()).run());
    run_job(&locks).await;

    for lifetime in [LIFETIME * 2, LONG] {
        let old = expires + Duration::from_secs(1);
        expires = files.renew(&authority, lifetime);
        eventually("the old one expires", LIFETIME * 3, async || SystemTime::now() > old).await;
        assert!(server.cut_sessions() > 0);
        run_job(&locks).await;
        guard.extend().await.unwrap();
    }

    let successor = Authority::new();
    server.move_to(&successor);
    files.renew(&successor, LONG);
    server.cut_sessions();
    run_job(&locks).await;
    guard.release().await.unwrap();
}

#[on_each_server]
#[tokio::test]
async fn unusable_files_fail_the_start_but_not_a_reconnect(backend: Backend) {
    let (authority, files, traces) = (Authority::new(), Files::new(), Traces::of_process());
    let server = TlsServer::start(backend, &authority);
    let other_key = authority.identity(&["other"]).key;
    let missing = files.path("tls.crt").display().to_string();
    for (name, content, problem) in [
        ("tls.key", Some(&*other_key), "does not match"),
        ("ca.crt", Some(""), "cannot parse the CA certificate"),
        ("tls.crt", None, &missing),
    ] {
        files.renew(&authority, LONG);
        let locks = server.builder(&files).connect().await.unwrap();
        match content {
            Some(content) => fs::write(files.path(name), content).unwrap(),
            None => fs::remove_file(files.path(name)).unwrap(),
        }
        assert!(server.cut_sessions() > 0);
        locks.lock("a").wait(TIMEOUT).run(async {}).await.unwrap();
        let warnings = traces.warnings("the last ones that were good");
        assert!(warnings.iter().any(|warning| warning.fields.say(problem)), "{name}");
        let error = server.builder(&files).connect().await.unwrap_err();
        assert!(
            !error.is_unavailable() && error.to_string().contains(problem),
            "{error}"
        );
    }
}

#[tokio::test]
async fn key_in_place_of_its_path_is_not_quoted() {
    let authority = Authority::new();
    let identity = authority.identity(&["client"]);
    let tls = Tls::new()
        .ca(authority.pem())
        .client_files(identity.certificate, identity.key);
    let builder = LockManager::builder().url("rediss://127.0.0.1:1").tls(tls);
    let error = builder.connect().await.unwrap_err().to_string();
    assert!(error.contains("`Tls::client`") && !error.contains("BEGIN"), "{error}");
}

/// A named pipe stands for a file on a mount that has stalled.
#[tokio::test]
async fn file_that_cannot_be_read_in_time_stops_no_reconnect() {
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    let folder = tempfile::tempdir().unwrap();
    let ca = folder.path().join("ca.crt");
    std::fs::write(&ca, authority.pem()).unwrap();
    let identity = authority.identity(&["client"]);
    let tls = Tls::new().ca_file(&ca).client(identity.certificate, identity.key);
    let builder = LockManager::builder().url(format!("rediss://127.0.0.1:{}", server.port()));
    let locks = builder.tls(tls).connect().await.unwrap();
    std::fs::remove_file(&ca).unwrap();
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&ca)
            .status()
            .unwrap()
            .success()
    );
    assert!(server.cut_sessions() > 0);
    locks.lock("a").wait(TIMEOUT).run(async {}).await.unwrap();
    // Ends the read.
    drop(std::fs::File::options().read(true).write(true).open(&ca).unwrap());
}
