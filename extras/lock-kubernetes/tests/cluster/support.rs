//! A namespace for each test, and its clients.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kube::client::{Body, ClientBuilder};
use kube::config::Kubeconfig;
use lock_kubernetes::LeaseStore;
use lock_runtime::LockManager;
use lock_tests::kubernetes::ApiServer;
use serde_json::{Value, json};
use tower::util::MapRequestLayer;

/// The timeout for every wait. It is longer than [`lock_tests::TIMEOUT`], because some tests wait
/// for a cleanup or for a kube-scheduler.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const LONG_TTL: Duration = Duration::from_secs(600);

pub(crate) const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The method and the URI of each request of a client.
pub(crate) type Requests = Arc<Mutex<Vec<String>>>;

pub(crate) async fn client(config: &Path) -> (kube::Client, Requests) {
    let config =
        kube::Config::from_custom_kubeconfig(Kubeconfig::read_from(config).unwrap(), &Default::default()).await;
    let requests = Requests::default();
    let log = Arc::clone(&requests);
    let record = MapRequestLayer::new(move |request: http::Request<Body>| {
        log.lock()
            .unwrap()
            .push(format!("{} {}", request.method(), request.uri()));
        request
    });
    (
        ClientBuilder::try_from(config.unwrap())
            .unwrap()
            .with_layer(&record)
            .build(),
        requests,
    )
}

pub(crate) type Request = http::Request<Body>;
pub(crate) type Response = Result<http::Response<Body>, kube::Error>;

/// Returns a client that passes each request to `proxy`, along with a real client that can send it.
pub(crate) async fn through<F>(
    config: &Path,
    proxy: impl Fn(kube::Client, Request) -> F + Send + 'static,
) -> kube::Client
where
    F: Future<Output = Response> + Send + 'static,
{
    let (real, _) = client(config).await;
    kube::Client::new(
        tower::service_fn(move |request| proxy(real.clone(), request)),
        "default",
    )
}

pub(crate) fn manager(store: LeaseStore, owner: &str) -> LockManager {
    LockManager::builder()
        .store(store)
        .namespace("")
        .owner(owner)
        .connect_lazy()
        .unwrap()
}

pub(crate) struct Namespace {
    pub(crate) server: Arc<ApiServer>,
    pub(crate) name: String,
}

impl Namespace {
    pub(crate) fn new() -> Self {
        let (server, name) = (ApiServer::shared(), format!("test-{:x}", fastrand::u64(..)));
        server.try_kubectl(&["create", "namespace", &name], "").unwrap();
        Self { server, name }
    }

    pub(crate) fn kubectl(&self, arguments: &[&str]) -> String {
        self.kubectl_with(arguments, "")
    }

    pub(crate) fn kubectl_with(&self, arguments: &[&str], input: &str) -> String {
        self.server
            .try_kubectl(&[&["-n", &self.name], arguments].concat(), input)
            .unwrap()
    }

    pub(crate) fn lease(&self, name: &str) -> Value {
        let text = self.kubectl(&[
            "get",
            "lease",
            name,
            "-ojson",
            "--ignore-not-found",
            "--show-managed-fields",
        ]);
        serde_json::from_str(&text).unwrap_or_default()
    }

    pub(crate) fn create_empty_lease(&self, name: &str) {
        let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": name } });
        self.kubectl_with(&["create", "-f-"], &lease.to_string());
    }

    pub(crate) fn patch(&self, name: &str, patch: &Value) {
        self.kubectl(&["patch", "lease", name, "--type=merge", "-p", &patch.to_string()]);
    }

    /// Returns a store with its own client, which has an administrator's permissions.
    pub(crate) async fn store(&self) -> LeaseStore {
        self.store_with(&self.server.admin_config(&self.name)).await.0
    }

    pub(crate) async fn store_with(&self, config: &Path) -> (LeaseStore, Requests) {
        let (client, requests) = client(config).await;
        (LeaseStore::new(client, kube::Client::send, &self.name), requests)
    }

    pub(crate) async fn manager(&self, owner: &str) -> LockManager {
        manager(self.store().await, owner)
    }

    /// Returns the kubeconfig of an existing service account.
    pub(crate) fn config_of(&self, account: &str) -> PathBuf {
        let token = self.kubectl(&["create", "token", account]);
        self.server.config(self.server.port(), &self.name, Some(token.trim()))
    }

    /// Waits until a RoleBinding has taken effect.
    pub(crate) fn until_allowed(&self, account: &str, verb: &str, resource: &str) {
        let user = format!("--as=system:serviceaccount:{}:{account}", self.name);
        let question = ["-n", &self.name, "auth", "can-i", verb, resource, &user];
        lock_tests::eventually_blocking("the permission", API_TIMEOUT, || {
            self.server.try_kubectl(&question, "").is_ok()
        });
    }
}
