//! A real kube-apiserver with its etcd, without nodes or containers.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::process::{self, Owned};
use crate::server::unused_port;

const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The folder with `kube-apiserver`, `kube-scheduler`, `kubectl` and `etcd`.
pub fn programs() -> PathBuf {
    let folder = std::env::var_os("KUBERNETES_BIN");
    folder
        .expect("KUBERNETES_BIN is not set; run `cargo xtask kubernetes`")
        .into()
}

/// An API server on a loopback port. It ends when it is dropped.
#[derive(Debug)]
pub struct ApiServer {
    // Declared before the folder, so that both servers are killed before it is deleted.
    server: Option<Owned>,
    etcd: Option<Owned>,
    folder: TempDir,
    port: u16,
    etcd_ports: [u16; 2],
    admin_token: String,
}

impl ApiServer {
    /// Starts a server, and waits until it is ready.
    pub fn start() -> Self {
        let mut server = Self {
            server: None,
            etcd: None,
            folder: tempfile::tempdir().unwrap(),
            port: unused_port(),
            etcd_ports: [unused_port(), unused_port()],
            admin_token: format!("{:032x}", fastrand::u128(..)),
        };
        let tokens = format!("{},admin,1,system:masters\n", server.admin_token);
        fs::write(server.path("tokens.csv"), tokens).unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        fs::write(server.path("accounts.key"), key.serialize_pem()).unwrap();
        fs::write(server.path("accounts.pub"), key.public_key_pem()).unwrap();
        server.start_etcd();
        server.restart();
        server
    }

    /// Returns the server that the running tests of this process share.
    pub fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<ApiServer>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let server = shared.upgrade().unwrap_or_else(|| Arc::new(Self::start()));
        *shared = Arc::downgrade(&server);
        server
    }

    /// The port of the API.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Kills the API server if it runs, starts it, and waits until it is ready.
    pub fn restart(&mut self) {
        self.server = None;
        let mut command = self.command("kube-apiserver");
        command.args([
            &format!("--etcd-servers=http://127.0.0.1:{}", self.etcd_ports[0]),
            &format!("--secure-port={}", self.port),
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://localhost",
            "--service-account-key-file=accounts.pub",
            "--service-account-signing-key-file=accounts.key",
        ]);
        self.server = Some(Owned::spawn(command));
        let started = Instant::now();
        // The namespace `default` may appear shortly after the server reports that it is ready.
        let probes: [&[&str]; 2] = [&["get", "--raw=/readyz"], &["get", "namespace", "default"]];
        while probes.iter().any(|probe| self.try_kubectl(probe, "").is_err()) {
            let has_ended = self.server.as_mut().and_then(Owned::ended).is_some();
            let log = || fs::read_to_string(self.path("kube-apiserver.log")).unwrap();
            assert!(
                !has_ended && started.elapsed() < START_TIMEOUT,
                "no API server:\n{}",
                log()
            );
            std::thread::sleep(Duration::from_millis(300));
        }
    }

    /// Stops both servers, replaces the data folder `to` with a copy of `from`, and restarts them.
    /// etcd runs on the folder `etcd`.
    pub fn copy_etcd_data(&mut self, from: &str, to: &str) {
        (self.server, self.etcd) = (None, None);
        if self.path(to).exists() {
            fs::remove_dir_all(self.path(to)).unwrap();
        }
        let copied = Command::new("cp")
            .arg("-a")
            .args([from, to].map(|name| self.path(name)))
            .status();
        assert!(copied.unwrap().success());
        self.start_etcd();
        self.restart();
    }

    fn start_etcd(&mut self) {
        let [clients, peers] = self.etcd_ports.map(|port| format!("http://127.0.0.1:{port}"));
        let mut command = self.command("etcd");
        command.args(["--data-dir=etcd", "--listen-peer-urls", &peers]);
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        self.etcd = Some(Owned::spawn(command));
    }

    /// Starts a kube-scheduler that campaigns for the Lease `name` through `port`. It renews every
    /// second, and its Lease lasts `seconds`.
    pub fn scheduler(&self, port: u16, namespace: &str, name: &str, seconds: u64) -> Owned {
        let mut command = self.command("kube-scheduler");
        command
            .arg("--kubeconfig")
            .arg(self.config(port, namespace, None))
            .args([
                "--secure-port=0",
                &format!("--leader-elect-resource-namespace={namespace}"),
                &format!("--leader-elect-resource-name={name}"),
                &format!("--leader-elect-lease-duration={seconds}s"),
                &format!("--leader-elect-renew-deadline={}s", seconds - 1),
                "--leader-elect-retry-period=1s",
            ]);
        Owned::spawn(command)
    }

    fn command(&self, program: &str) -> Command {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path(&format!("{program}.log")));
        let mut command = process::command(programs().join(program));
        command
            .current_dir(self.folder.path())
            .stdout(Stdio::null())
            .stderr(log.unwrap());
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Creates a service account that may use all Leases in `default`, and returns its token. Unlike
    /// an administrator, it is subject to RBAC.
    pub fn account_for_leases(&self) -> String {
        let run = |command: &str| self.try_kubectl(&command.split(' ').collect::<Vec<_>>(), "");
        run("create serviceaccount locks").unwrap();
        run("create role locks --resource=leases --verb=get,create,update,watch,list,delete").unwrap();
        run("create rolebinding locks --role=locks --serviceaccount=default:locks").unwrap();
        let is_allowed = || run("auth can-i get leases --as=system:serviceaccount:default:locks").is_ok();
        crate::eventually_blocking("the permission", START_TIMEOUT, is_allowed);
        run("create token locks --duration=24h").unwrap().trim().to_owned()
    }

    /// Writes a kubeconfig for an administrator, and returns its path.
    pub fn admin_config(&self, namespace: &str) -> PathBuf {
        self.config(self.port, namespace, None)
    }

    /// Writes a kubeconfig, and returns its path. `port` may be that of a proxy. Without a `token`,
    /// the user is an administrator.
    pub fn config(&self, port: u16, namespace: &str, token: Option<&str>) -> PathBuf {
        let (authority, token) = (
            self.path("certificates/apiserver.crt"),
            token.unwrap_or(&self.admin_token),
        );
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
             clusters: [{{name: test, cluster: {{server: 'https://127.0.0.1:{port}', certificate-authority: '{}'}}}}]\n\
             users: [{{name: test, user: {{token: '{token}'}}}}]\n\
             contexts: [{{name: test, context: {{cluster: test, user: test, namespace: '{namespace}'}}}}]\n",
            authority.display()
        );
        let path = self.path(&format!("kubeconfig-{:x}", fastrand::u64(..)));
        fs::write(&path, text).unwrap();
        path
    }

    /// Runs kubectl as an administrator, with `input` as its standard input. Returns its output.
    pub fn try_kubectl(&self, arguments: &[&str], input: &str) -> Result<String, String> {
        let mut command = kubectl(&self.admin_config("default"));
        command
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() {
            Ok(text(output.stdout))
        } else {
            Err(text(output.stderr))
        }
    }
}

fn kubectl(config: &Path) -> Command {
    let mut command = Command::new(programs().join("kubectl"));
    command
        .env("KUBECONFIG", config)
        .env("KUBECACHEDIR", config.with_file_name("cache"));
    command
}
