//! The payments over gRPC, with tonic.

use std::time::Duration;

use lock_runtime::{LockManager, ShieldLayer};
use sqlx::PgPool;
use tonic::metadata::MetadataValue;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use self::payments_server::{Payments, PaymentsServer};
use crate::{Error, pay, shutdown};

include!(concat!(env!("OUT_DIR"), "/bank.Payments.rs"));

#[derive(Clone, prost::Message)]
pub struct PayRequest {
    #[prost(int64, tag = "1")]
    pub customer: i64,
    #[prost(string, tag = "2")]
    pub id: String,
    #[prost(int64, tag = "3")]
    pub cents: i64,
}

#[derive(Clone, prost::Message)]
pub struct PayReply {
    #[prost(int64, tag = "1")]
    pub receipt: i64,
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::Lock(error) => error.into(),
            Error::Database(error) => {
                tracing::error!(%error, "a query failed");
                Status::internal("internal server error")
            }
        }
    }
}

struct Bank(PgPool);

#[tonic::async_trait]
impl Payments for Bank {
    async fn pay(&self, request: Request<PayRequest>) -> Result<Response<PayReply>, Status> {
        let PayRequest { customer, id, cents } = request.into_inner();
        // protobuf does not tell an empty string from a missing one.
        let id = if id.is_empty() { Uuid::new_v4().to_string() } else { id };
        let receipt = pay(&self.0, customer, &id, cents).await?;
        let mut response = Response::new(PayReply {
            receipt: receipt.number,
        });
        if !receipt.is_new {
            response
                .metadata_mut()
                .insert("idempotent-replayed", MetadataValue::from_static("true"));
        }
        Ok(response)
    }
}

pub async fn serve(incoming: TcpIncoming, pool: PgPool, locks: LockManager) -> Result<(), tonic::transport::Error> {
    Server::builder()
        .timeout(Duration::from_secs(10))
        .layer(ShieldLayer::new())
        .add_service(PaymentsServer::new(Bank(pool)))
        .serve_with_incoming_shutdown(incoming, shutdown(locks))
        .await
}
