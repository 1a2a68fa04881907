//! Sends Lease requests for one namespace, and classifies their errors.
//!
//! `kube::Api` is not used, because it drops the `Date` header and unknown fields.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::{AsyncBufReadExt, Stream, StreamExt, TryStreamExt};
use http::header::{CONTENT_TYPE, DATE};
use http::{Method, Request, StatusCode};
use lock_runtime::store::StoreError;
use serde_json::{Value, json};
use url::form_urlencoded;

use crate::access::{Access, Verb};
use crate::client::{Body, Client};
use crate::lease::{Lease, MANAGED_BY, MANAGER, unix_seconds};
use crate::name::{is_label, lease_name};
use crate::pool::Pool;

const PAGE_SIZE: &str = "500";
/// The server ends a watch after this many seconds, just before a read of kube 3 times out.
const WATCH_TIMEOUT: &str = "290";
const MAX_NAMESPACE_LENGTH: usize = 63;

#[derive(Clone)]
pub(crate) struct Api {
    client: Client,
    pool: Pool,
    pub(crate) namespace: String,
    access: Arc<Mutex<Access>>,
}

/// The result of a request, and the API server's time in Unix seconds.
pub(crate) struct Dated<T> {
    pub(crate) value: T,
    pub(crate) now: u64,
}

pub(crate) struct Page {
    pub(crate) leases: Vec<Lease>,
    /// The token for the next page, if there is one.
    pub(crate) next: Option<String>,
}

/// A new state of a watched Lease.
pub(crate) struct Event {
    pub(crate) lease: Lease,
    pub(crate) is_deletion: bool,
}

struct Response {
    status: StatusCode,
    body: Value,
    date: Option<u64>,
}

impl Api {
    pub(crate) fn new(client: Client, namespace: String) -> Self {
        Self {
            pool: Pool::new(client.clone()),
            client,
            namespace,
            access: Arc::default(),
        }
    }

    pub(crate) fn access(&self) -> MutexGuard<'_, Access> {
        self.access.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Dated<Option<Lease>>, StoreError> {
        let response = self.send(Verb::Get, self.request(Method::GET, name, None)?).await?;
        let is_missing = response.is_missing_lease();
        response.dated(|body| (!is_missing).then(|| parse(body)).transpose())
    }

    /// Creates or updates a Lease. Returns `None` if it has changed since it was read.
    pub(crate) async fn put(&self, lease: &Lease) -> Result<Option<Dated<Lease>>, StoreError> {
        let path = format!("{}?fieldManager={MANAGER}", lease.metadata("name"));
        let response = self
            .send(Verb::Update, self.request(Method::PUT, &path, Some(lease.json()))?)
            .await?;
        (!response.is_outdated()).then(|| response.dated(parse)).transpose()
    }

    /// Fails if this client may not update the Lease. Checks with a dry run, unless an earlier
    /// update has succeeded.
    pub(crate) async fn check_update(&self, lease: &Lease) -> Result<(), StoreError> {
        if self.access().is_allowed(Verb::Update) {
            return Ok(());
        }
        let path = format!("{}?dryRun=All", lease.metadata("name"));
        self.send(Verb::Update, self.request(Method::PUT, &path, Some(lease.json()))?)
            .await
            .map(drop)
    }

    /// Deletes a Lease, unless it has changed since it was read.
    pub(crate) async fn delete(&self, lease: &Lease) -> Result<(), StoreError> {
        let (uid, version) = (lease.metadata("uid"), lease.metadata("resourceVersion"));
        let options = json!({ "preconditions": { "uid": uid, "resourceVersion": version } });
        let request = self.request(Method::DELETE, lease.metadata("name"), Some(&options))?;
        self.send(Verb::Delete, request).await.map(drop)
    }

    /// Lists the Leases that this crate has created.
    pub(crate) async fn list_own(&self, page: Option<String>) -> Result<Dated<Page>, StoreError> {
        let labels = format!("{MANAGED_BY}={MANAGER}");
        let mut parameters = vec![("labelSelector", labels.as_str()), ("limit", PAGE_SIZE)];
        parameters.extend(page.as_deref().map(|page| ("continue", page)));
        let response = self.send(Verb::List, self.query(&parameters)?).await?;
        response.dated(|body| {
            let items = body["items"].as_array().into_iter().flatten();
            let next = body["metadata"]["continue"].as_str().filter(|next| !next.is_empty());
            Ok(Page {
                leases: items.cloned().map(parse).collect::<Result<_, _>>()?,
                next: next.map(str::to_owned),
            })
        })
    }

    /// Watches one Lease. The stream begins with the state in the server's cache, which may be old.
    pub(crate) async fn watch(&self, name: &str) -> Result<impl Stream<Item = Result<Event, StoreError>>, StoreError> {
        let request = self.query(&[
            ("watch", "true"),
            ("timeoutSeconds", WATCH_TIMEOUT),
            ("fieldSelector", &format!("metadata.name={name}")),
            // The Lease's own `resourceVersion` may be too old, and a watch without a version may
            // time out waiting for the server's cache.
            ("resourceVersion", "0"),
        ])?;
        // The watch of kube 4.0 ignores the status, so a proxy's 502 would look like a normal end.
        let response = self.client.send(request).await;
        let (head, body) = response.map_err(|error| self.no_response(&error))?.into_parts();
        if !head.status.is_success() {
            return Err(self.error(Verb::Watch, head.status.as_u16(), &self.read_json(body).await?));
        }
        self.access().record_allowed(Verb::Watch);
        Ok(body.into_async_read().lines().map(|line| {
            let line = line.map_err(|error| self.no_response(&error))?;
            let mut event: Value = serde_json::from_str(&line).map_err(StoreError::retryable)?;
            let object = event.get_mut("object").map(Value::take).unwrap_or_default();
            if event["type"] == "ERROR" {
                let code = object["code"].as_u64().and_then(|code| code.try_into().ok());
                return Err(self.error(Verb::Watch, code.unwrap_or_default(), &object));
            }
            Ok(Event {
                lease: parse(object)?,
                is_deletion: event["type"] == "DELETED",
            })
        }))
    }

    fn path(&self) -> Result<String, StoreError> {
        let namespace = &self.namespace;
        if !is_label(namespace) || namespace.len() > MAX_NAMESPACE_LENGTH {
            return Err(StoreError::permanent(format!(
                "{namespace:?} is not a valid Kubernetes namespace name; in `LeaseStore::new`, use 1 to 63 lower-case \
                 letters, digits or hyphens, with no hyphen at either end"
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

    /// Builds a request for all Leases that match `parameters`.
    fn query(&self, parameters: &[(&str, &str)]) -> Result<Request<Vec<u8>>, StoreError> {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(parameters)
            .finish();
        let request = Request::get(format!("{}?{query}", self.path()?));
        request.body(Vec::new()).map_err(StoreError::permanent)
    }

    async fn read_json(&self, body: Body) -> Result<Value, StoreError> {
        let bytes = body.try_concat().await.map_err(|error| self.no_response(&error))?;
        // A proxy's error page is not JSON. The status code then tells what has happened.
        Ok(serde_json::from_slice(&bytes).unwrap_or_default())
    }

    /// Sends `request`. Any error status becomes an `Err`, except a conflict or a missing Lease.
    async fn send(&self, verb: Verb, request: Request<Vec<u8>>) -> Result<Response, StoreError> {
        let response = self.pool.send(request).await;
        let (head, body) = response.map_err(|error| self.no_response(&error))?.into_parts();
        let date = head.headers.get(DATE).and_then(|date| date.to_str().ok());
        let response = Response {
            status: head.status,
            body: self.read_json(body).await?,
            date: date.and_then(|date| unix_seconds(httpdate::parse_http_date(date).ok()?)),
        };
        if !response.status.is_success() && !response.is_outdated() {
            return Err(self.error(verb, response.status.as_u16(), &response.body));
        }
        self.access().record_allowed(verb);
        Ok(response)
    }

    fn no_response(&self, error: &io::Error) -> StoreError {
        self.access().record_outage();
        let cause = causes(error).last().unwrap_or(error);
        let reason = format!(
            "a request to the Kubernetes API server failed ({cause}); if this persists, check the client \
             configuration and network policies"
        );
        // rustls reports a certificate that either side has rejected as invalid data. The others
        // are about a token file or a credential plugin.
        let mistakes = [ErrorKind::InvalidData, ErrorKind::NotFound, ErrorKind::PermissionDenied];
        let mut io_errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
        if io_errors.any(|error| mistakes.contains(&error.kind())) {
            StoreError::retryable(reason)
        } else {
            StoreError::new(reason)
        }
    }

    /// Converts an error response (`Status`) to a `StoreError` with advice.
    fn error(&self, verb: Verb, code: u16, status: &Value) -> StoreError {
        let namespace = &self.namespace;
        let message = status["message"].as_str().unwrap_or_default();
        let problem = match message {
            "" => format!("the Kubernetes API server or a proxy returned HTTP {code}"),
            _ => format!("the Kubernetes API server returned HTTP {code}: {message}"),
        };
        let mut causes = status["details"]["causes"].as_array().into_iter().flatten();
        let is_terminating = causes.any(|cause| cause["reason"] == "NamespaceTerminating");
        let denied_user = message
            .split_once("User \"")
            .and_then(|(_, rest)| rest.split_once("\" cannot "));
        let advice = match (code, denied_user) {
            (401, _) => "check the client's token or certificate".to_owned(),
            (403, _) if is_terminating => "use a namespace that is not being deleted".to_owned(),
            (403, Some((user, _))) => self.how_to_grant(verb, user),
            (404, _) if status["details"]["kind"] == "namespaces" => {
                format!("run `kubectl create namespace {namespace}`")
            }
            (400 | 403 | 422, _) if message.is_empty() => "check the client's URL and proxy settings".to_owned(),
            (400 | 403 | 422, _) => "check the namespace's quotas and admission policies".to_owned(),
            (429, _) => return StoreError::new(problem),
            (500.., _) => {
                self.access().record_outage();
                return StoreError::new(problem);
            }
            _ => return StoreError::retryable(problem),
        };
        let reason = format!("{problem}; {advice}");
        if (code == 401 || denied_user.is_some()) && self.access().record_denied(verb) {
            StoreError::retryable(reason)
        } else {
            StoreError::permanent(reason)
        }
    }

    fn how_to_grant(&self, verb: Verb, user: &str) -> String {
        let (purpose, verbs) = match verb {
            Verb::Get | Verb::Update | Verb::Watch => ("locks", "get,create,update,watch"),
            Verb::List | Verb::Delete => ("lock-cleanup", "list,delete"),
        };
        // Name the Role and RoleBinding after the user, so that the names do not clash between
        // users.
        let account = user.strip_prefix(&format!("system:serviceaccount:{}:", self.namespace));
        let name = format!("{}-{purpose}", lease_name(account.unwrap_or(user)));
        let kubectl = format!("kubectl -n {}", self.namespace);
        format!(
            "to grant the permissions, run `{kubectl} create role {name} --resource=leases --verb={verbs} && \
             {kubectl} create rolebinding {name} --role={name} --user={user}`"
        )
    }
}

impl Response {
    /// Returns true if the response says that the Lease does not exist. The status 404 alone does
    /// not prove that, because a missing namespace or a proxy can also cause it.
    fn is_missing_lease(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && self.body["details"]["kind"] == "leases"
    }

    fn is_outdated(&self) -> bool {
        self.status == StatusCode::CONFLICT || self.is_missing_lease()
    }

    fn dated<T>(self, read: impl FnOnce(Value) -> Result<T, StoreError>) -> Result<Dated<T>, StoreError> {
        let now = self.date.ok_or_else(|| {
            StoreError::retryable(
                "the Kubernetes API response has no `Date` header, so Lease expiry cannot be checked; configure your \
                 proxy to forward the header",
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
        StoreError::retryable(
            "the response is not a Lease; check that the client's URL leads to a Kubernetes API server",
        )
    })
}

/// Returns `error` and its causes. `io::Error::source` skips the error that it wraps.
fn causes(error: &io::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &(dyn Error + 'static)), |&error| {
        match error.downcast_ref::<io::Error>() {
            Some(error) => Some(error.get_ref()?),
            None => error.source(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a retry may help, and whether the API server is away.
    type Answers = (bool, bool);
    const MISTAKE: Answers = (false, false);
    const RETRYABLE: Answers = (true, false);
    const OUTAGE: Answers = (true, true);

    fn api(namespace: &str) -> Api {
        let config = kube::Config::new("http://127.0.0.1".parse().unwrap());
        let client = Client::new(kube::Client::try_from(config).unwrap(), kube::Client::send);
        Api::new(client, namespace.to_owned())
    }

    #[tokio::test]
    #[rustfmt::skip]
    async fn failures_are_classified() {
        let denied = json!({ "message": "User \"shop\" cannot get resource" });
        let terminating = json!({ "details": { "causes": [{ "reason": "NamespaceTerminating" }] } });
        let no_namespace = json!({ "details": { "kind": "namespaces" } });
        let policy = json!({ "message": "denied by a policy" });
        let status = |code, body: &Value| api("shop").error(Verb::Get, code, body);
        let after_success = |code, body: &Value| {
            let api = api("shop");
            api.access().record_allowed(Verb::Get);
            api.error(Verb::Get, code, body)
        };
        let broken = |kind: ErrorKind| api("shop").no_response(&io::Error::other(io::Error::from(kind)));
        let undated = Response { status: StatusCode::OK, body: Value::Null, date: None };
        let table = [
            (api("Shop").path().unwrap_err(),       MISTAKE),
            (status(401, &Value::Null),             MISTAKE),
            (status(403, &denied),                  MISTAKE),
            (status(403, &terminating),             MISTAKE),
            (status(404, &no_namespace),            MISTAKE),
            (status(400, &Value::Null),             MISTAKE),
            (status(422, &policy),                  MISTAKE),
            (after_success(401, &Value::Null),      RETRYABLE),
            (after_success(403, &denied),           RETRYABLE),
            (status(302, &Value::Null),             RETRYABLE),
            (status(404, &Value::Null),             RETRYABLE),
            (undated.dated(Ok).err().unwrap(),      RETRYABLE),
            (parse(Value::Null).err().unwrap(),     RETRYABLE),
            (crate::store::contended(),             RETRYABLE),
            (broken(ErrorKind::InvalidData),        RETRYABLE),
            (broken(ErrorKind::NotFound),           RETRYABLE),
            (broken(ErrorKind::PermissionDenied),   RETRYABLE),
            (broken(ErrorKind::ConnectionRefused),  OUTAGE),
            (status(429, &Value::Null),             OUTAGE),
            (status(500, &Value::Null),             OUTAGE),
            (status(503, &Value::Null),             OUTAGE),
        ];
        for (error, expected) in table {
            assert_eq!((!error.is_permanent(), error.is_outage()), expected, "{error}");
        }
    }
}
