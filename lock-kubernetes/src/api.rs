//! Requests for the Leases of one namespace, and what their errors mean.
//!
//! `kube::Api` is not used, because it drops the `Date` header and the fields that it does not
//! know.

use futures_util::{Stream, StreamExt};
use http::header::{CONTENT_TYPE, DATE};
use http::{Method, Request, StatusCode};
use kube::core::WatchEvent;
use kube::core::params::{ListParams, WatchParams};
use lock_runtime::store::StoreError;
use serde_json::{Value, json};

use crate::lease::{Lease, MANAGED_BY, MANAGER, unix_seconds};
use crate::name::is_label;

const PAGE_SIZE: u32 = 500;
const MAX_NAMESPACE_LENGTH: usize = 63;

#[derive(Clone)]
pub(crate) struct Api {
    client: kube::Client,
    pub(crate) namespace: String,
}

/// A result of a read, and the API server's time in Unix seconds.
pub(crate) struct Dated<T> {
    pub(crate) value: T,
    pub(crate) now: u64,
}

pub(crate) struct Page {
    pub(crate) leases: Vec<Lease>,
    /// The token for the next page, if there is one.
    pub(crate) next: Option<String>,
}

struct Response {
    status: StatusCode,
    body: Value,
    date: Option<u64>,
}

impl Api {
    pub(crate) fn new(client: kube::Client, namespace: String) -> Self {
        Self { client, namespace }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Dated<Option<Lease>>, StoreError> {
        let response = self.send(self.request(Method::GET, name, None)?).await?;
        if response.is_missing_lease() {
            return response.dated(|_| Ok(None));
        }
        self.check(response)?.dated(|body| parse(body).map(Some))
    }

    /// Creates or updates a Lease. Returns `None` if it has changed since it was read.
    pub(crate) async fn put(&self, lease: &Lease) -> Result<Option<Lease>, StoreError> {
        let path = format!("{}?fieldManager={MANAGER}", lease.metadata("name"));
        let response = self.send(self.request(Method::PUT, &path, Some(lease.json()))?).await?;
        if response.is_outdated() {
            return Ok(None);
        }
        parse(self.check(response)?.body).map(Some)
    }

    /// Deletes a Lease, unless it has changed since it was read.
    pub(crate) async fn delete(&self, lease: &Lease) -> Result<(), StoreError> {
        let (uid, version) = (lease.metadata("uid"), lease.metadata("resourceVersion"));
        let options = json!({ "preconditions": { "uid": uid, "resourceVersion": version } });
        let request = self.request(Method::DELETE, lease.metadata("name"), Some(&options))?;
        let response = self.send(request).await?;
        if response.is_outdated() {
            return Ok(());
        }
        self.check(response).map(drop)
    }

    /// Lists the Leases that this crate has created.
    pub(crate) async fn list_own(&self, page: Option<String>) -> Result<Dated<Page>, StoreError> {
        let mut parameters = ListParams::default()
            .labels(&format!("{MANAGED_BY}={MANAGER}"))
            .limit(PAGE_SIZE);
        parameters.continue_token = page;
        let request = kube::core::Request::new(self.path()?).list(&parameters);
        let response = self.send(request.map_err(StoreError::permanent)?).await?;
        self.check(response)?.dated(|body| {
            let items = body["items"].as_array().into_iter().flatten();
            let next = body["metadata"]["continue"].as_str().filter(|next| !next.is_empty());
            Ok(Page {
                leases: items.cloned().map(parse).collect::<Result<_, _>>()?,
                next: next.map(str::to_owned),
            })
        })
    }

    /// Watches one Lease. The stream yields its current state if it exists, and then each new one.
    /// `None` means that it was deleted.
    pub(crate) async fn watch(
        &self,
        name: &str,
    ) -> Result<impl Stream<Item = Result<Option<Lease>, StoreError>>, StoreError> {
        let parameters = WatchParams::default()
            .fields(&format!("metadata.name={name}"))
            .disable_bookmarks();
        // Without a `resourceVersion`, because the Lease's own may be too old for a watch.
        let request = kube::core::Request::new(self.path()?).watch(&parameters, "");
        let events = self
            .client
            .request_events::<Value>(request.map_err(StoreError::permanent)?);
        let events = events.await.map_err(unreachable_server)?;
        Ok(StreamExt::map(events, |event| match event {
            Ok(WatchEvent::Added(lease) | WatchEvent::Modified(lease)) => parse(lease).map(Some),
            Ok(WatchEvent::Deleted(_) | WatchEvent::Bookmark(_)) => Ok(None),
            Ok(WatchEvent::Error(status)) | Err(kube::Error::Api(status)) => {
                Err(self.error(status.code, &json!(*status)))
            }
            Err(error) => Err(unreachable_server(error)),
        }))
    }

    fn path(&self) -> Result<String, StoreError> {
        let namespace = &self.namespace;
        if !is_label(namespace) || namespace.len() > MAX_NAMESPACE_LENGTH {
            return Err(StoreError::permanent(format!(
                "{namespace:?} is not the name of a Kubernetes namespace; pass `LeaseStore::new` a name of up to 63 lower-case letters, digits and inner hyphens"
            )));
        }
        Ok(format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"))
    }

    fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Request<Vec<u8>>, StoreError> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}/{path}", self.path()?));
        let body = body.map(Value::to_string).unwrap_or_default().into_bytes();
        request
            .header(CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(StoreError::permanent)
    }

    async fn send(&self, request: Request<Vec<u8>>) -> Result<Response, StoreError> {
        let response = self.client.send(request.map(Into::into)).await;
        let (head, body) = response.map_err(unreachable_server)?.into_parts();
        let body = body.collect_bytes().await.map_err(unreachable_server)?;
        let date = head.headers.get(DATE).and_then(|date| date.to_str().ok());
        Ok(Response {
            status: head.status,
            // A proxy's error page is not JSON. Its status code says enough.
            body: serde_json::from_slice(&body).unwrap_or_default(),
            date: date.and_then(|date| unix_seconds(httpdate::parse_http_date(date).ok()?)),
        })
    }

    fn check(&self, response: Response) -> Result<Response, StoreError> {
        if response.status.is_success() {
            Ok(response)
        } else {
            Err(self.error(response.status.as_u16(), &response.body))
        }
    }

    /// Explains a `Status` of the API server.
    fn error(&self, code: u16, status: &Value) -> StoreError {
        let namespace = &self.namespace;
        let message = status["message"].as_str().unwrap_or("no message");
        let mut causes = status["details"]["causes"].as_array().into_iter().flatten();
        let is_terminating = causes.any(|cause| cause["reason"] == "NamespaceTerminating");
        let denied_user = message
            .split_once("User \"")
            .and_then(|(_, rest)| rest.split_once("\" cannot "));
        let advice = match (code, denied_user) {
            (401, _) => "check the client's token or certificate".to_owned(),
            (403, _) if is_terminating => "use a namespace that is not being deleted".to_owned(),
            (403, Some((user, _))) => format!(
                "if the namespace exists, grant the permission: `kubectl -n {namespace} create role {MANAGER} --resource=leases --verb=get,create,update,watch,list,delete && kubectl -n {namespace} create rolebinding {MANAGER} --role={MANAGER} --user={user}`"
            ),
            (404, _) if status["details"]["kind"] == "namespaces" => {
                format!("create it: `kubectl create namespace {namespace}`")
            }
            (400 | 403 | 422, _) => "check the namespace's quotas and admission policies".to_owned(),
            _ => return StoreError::new(format!("the Kubernetes API server answered {code}: {message}")),
        };
        StoreError::permanent(format!(
            "the Kubernetes API server refused the request: {message}; {advice}"
        ))
    }
}

impl Response {
    /// A 404 alone is not enough, because it may be about the namespace or come from a proxy.
    fn is_missing_lease(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && self.body["details"]["kind"] == "leases"
    }

    fn is_outdated(&self) -> bool {
        self.status == StatusCode::CONFLICT || self.is_missing_lease()
    }

    fn dated<T>(self, read: impl FnOnce(Value) -> Result<T, StoreError>) -> Result<Dated<T>, StoreError> {
        let now = self.date.ok_or_else(|| {
            StoreError::new(
                "the response of the Kubernetes API server has no `Date` header, which decides when a Lease expires; let the proxy in between pass it on",
            )
        })?;
        Ok(Dated {
            value: read(self.body)?,
            now,
        })
    }
}

fn parse(object: Value) -> Result<Lease, StoreError> {
    Lease::from_json(object).ok_or_else(|| {
        StoreError::new("the response is not a Lease; check that the client's URL leads to a Kubernetes API server")
    })
}

fn unreachable_server(error: kube::Error) -> StoreError {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    StoreError::new(format!("a request to the Kubernetes API server failed: {cause}"))
}
