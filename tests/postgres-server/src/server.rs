//! PostgreSQL and PgBouncer. The role `shop` owns the database `shop`, and is not a superuser.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use rustix::process::Signal;

use crate::service::{Service, find_program, output};

pub(crate) const TEMPLATE_VARIABLE: &str = "LOCK_TESTS_POSTGRES_TEMPLATE";

/// A new data directory, which each server copies: `initdb` takes a second of processor time.
pub(crate) static TEMPLATE: LazyLock<PathBuf> = LazyLock::new(|| {
    static OWNER: LazyLock<Service> = LazyLock::new(Service::new);
    std::env::var_os(TEMPLATE_VARIABLE)
        .map(PathBuf::from)
        .unwrap_or_else(|| {
            let arguments = "-D data -U postgres -A trust -E UTF8 --no-locale --no-sync --wal-segsize 1";
            output(OWNER.command("initdb").args(arguments.split(' '))).unwrap();
            OWNER.write("shop.sql", "CREATE ROLE shop LOGIN\nCREATE DATABASE shop OWNER shop\n");
            let script = File::open(OWNER.folder.join("shop.sql")).unwrap();
            let arguments = "--single -F -c exit_on_error=on -D data postgres";
            output(OWNER.command("postgres").args(arguments.split(' ')).stdin(script)).unwrap();
            OWNER.folder.join("data")
        })
});

/// A PostgreSQL server on 127.0.0.1. Only the role `guarded` needs a password. All methods panic if
/// they fail.
#[derive(Debug)]
pub struct PostgresServer(Service);

impl PostgresServer {
    /// Starts a server that does not flush its disk. A killed process still loses what it has not
    /// written.
    pub fn start() -> Self {
        let service = Service::new();
        output(service.command("cp").arg("-Rp").arg(&*TEMPLATE).arg("data")).unwrap();
        service.write(
            "data/postgresql.conf",
            "listen_addresses = '127.0.0.1'\nfsync = off\nshared_buffers = 32MB\nmax_connections = 300\nshared_preload_libraries = plpgsql\ndynamic_shared_memory_type = mmap\n",
        );
        service.write(
            "data/pg_hba.conf",
            "local all all trust\nhost all guarded all scram-sha-256\nhost all,replication all all trust\n",
        );
        let mut server = Self(service);
        server.restart();
        server
    }

    /// Starts a standby of this server.
    pub fn standby(&self) -> Self {
        let service = Service::new();
        let arguments = format!(
            "-D data -h 127.0.0.1 -p {} -U postgres -R -c fast --no-sync",
            self.port()
        );
        output(service.command("pg_basebackup").args(arguments.split(' '))).unwrap();
        let mut server = Self(service);
        server.restart();
        server
    }

    /// The URL of the database `shop`.
    pub fn url(&self) -> String {
        url(self.port(), "shop")
    }

    /// The URL with the port of a proxy.
    pub fn url_at(&self, port: u16) -> String {
        url(port, "shop")
    }

    /// The TCP port.
    pub fn port(&self) -> u16 {
        self.0.port
    }

    /// The folder with the Unix socket, and with the folder `data`.
    pub fn folder(&self) -> PathBuf {
        self.0.folder.clone()
    }

    /// Writes a file into the folder of the data, such as a certificate.
    pub fn write(&self, name: &str, text: &str) {
        self.0.write(&format!("data/{name}"), text);
    }

    /// Runs SQL in the database `shop`, as the superuser. Returns a line for each row.
    pub fn sql(&self, sql: &str) -> String {
        // Over the socket, because a test may close TCP to everybody without TLS.
        let mut psql = psql(&self.0.folder, self.port(), "shop");
        output(psql.args(["-c", sql])).unwrap_or_else(|error| panic!("{sql:.200}: {error}"))
    }

    /// A command for the `psql` of the server's version, without arguments.
    pub fn psql() -> Command {
        Command::new(find_program("psql"))
    }

    /// Changes a setting, and restarts the server.
    pub fn set(&mut self, name: &str, value: &str) {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"));
        self.restart();
    }

    /// Stops the server if it runs, and starts it with the same port and data.
    pub fn restart(&mut self) {
        self.stop();
        let (port, folder) = (self.port().to_string(), self.0.folder.display().to_string());
        self.0.start("postgres", &["-D", "data", "-p", &port, "-k", &folder]);
    }

    /// A fast shutdown.
    pub fn stop(&mut self) {
        self.0.end(Signal::INT);
    }

    /// SIGKILL for all its processes.
    pub fn kill(&mut self) {
        self.0.end(Signal::KILL);
    }

    /// SIGSTOP for all its processes.
    pub fn pause(&self) {
        self.0.signal(Signal::STOP);
    }

    /// SIGCONT for all its processes.
    pub fn resume(&self) {
        self.0.signal(Signal::CONT);
    }
}

/// A PgBouncer in transaction mode. Each transaction gets another server connection than the one
/// before, if there is one.
#[derive(Debug)]
pub struct PgBouncer(Service);

impl PgBouncer {
    /// Starts it in front of all databases of `server`, for the roles `shop` and `limited`.
    pub fn to(server: &PostgresServer) -> Self {
        Self::to_port(server.port())
    }

    pub(crate) fn to_port(port: u16) -> Self {
        let service = Service::new();
        service.write("users", "\"shop\" \"\"\n\"limited\" \"\"\n");
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\n\
             auth_type = trust\nauth_file = users\npool_mode = transaction\nserver_round_robin = 1\nserver_login_retry = 0.1\n\
             max_client_conn = 500\ndefault_pool_size = 30\nlog_connections = 0\n",
            port, service.port
        );
        service.write("pgbouncer.ini", &settings);
        let mut pooler = Self(service);
        pooler.restart();
        pooler
    }

    /// Kills it, and starts it again.
    pub fn restart(&mut self) {
        self.0.end(Signal::KILL);
        self.0.start("pgbouncer", &["pgbouncer.ini"]);
    }

    /// The TCP port.
    pub fn port(&self) -> u16 {
        self.0.port
    }

    /// The URL of the database `shop`.
    pub fn url(&self) -> String {
        url(self.port(), "shop")
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        self.0.end(Signal::KILL);
    }
}

pub(crate) fn url(port: u16, database: &str) -> String {
    format!("postgres://shop@127.0.0.1:{port}/{database}")
}

/// Runs SQL as the superuser of the server at this port. Returns a line for each row.
pub(crate) fn run_sql(port: u16, database: &str, sql: &str) -> String {
    output(psql("127.0.0.1", port, database).args(["-c", sql])).unwrap_or_else(|error| panic!("{sql:.200}: {error}"))
}

/// Runs a short psql script, which begins in the database `shop`.
pub(crate) fn run_script(port: u16, script: &str) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(script.as_bytes()).unwrap();
    drop(writer);
    output(psql("127.0.0.1", port, "shop").stdin(reader)).unwrap_or_else(|error| panic!("{script}: {error}"));
}

fn psql(host: impl AsRef<OsStr>, port: u16, database: &str) -> Command {
    let mut psql = Command::new(find_program("psql"));
    psql.env_clear().arg("-h").arg(host);
    psql.args(["-p", &port.to_string(), "-d", database]);
    psql.args(["-XqAt", "-U", "postgres", "-v", "ON_ERROR_STOP=1"]);
    psql
}
