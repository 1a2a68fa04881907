//! Runs `payments` on each framework, with clients that disconnect. Each run of the body uses the
//! next receipt number, so receipt 1 proves that the body ran only once.

use std::pin::pin;
use std::time::Duration;

use accounts::with_tonic::PayRequest;
use accounts::with_tonic::payments_client::PaymentsClient;
use lock_tests::process::{Piped, command};
use lock_tests::{eventually, poll_until, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::{Code, Request};

use crate::support::*;

const FRAMEWORKS: [&str; 3] = ["axum", "actix-web", "tonic"];
/// How long to wait for a server to drop the handler of a disconnected client.
const NOTICE: Duration = Duration::from_millis(300);

struct Replica {
    process: Piped,
    address: String,
    is_grpc: bool,
}

impl Replica {
    fn start(bank: &Bank, framework: &str) -> Self {
        println!("{framework}");
        let mut payments = command(env!("CARGO_BIN_EXE_payments-example"));
        payments
            .arg(framework)
            .env("DATABASE_URL", bank.server.url())
            .env("PORT", "0");
        let mut process = Piped::spawn(payments);
        Self {
            address: process.line().replace("listening on ", ""),
            process,
            is_grpc: framework == "tonic",
        }
    }

    /// Returns the receipt, or the error's HTTP status. gRPC errors are mapped to HTTP statuses.
    /// Dropping the future disconnects the client.
    async fn pay(&self, id: &str) -> Result<i64, u16> {
        self.send(Some(id)).await.map(|(receipt, _)| receipt)
    }

    /// Also returns whether the response is marked as a replay.
    async fn send(&self, id: Option<&str>) -> Result<(i64, bool), u16> {
        if self.is_grpc {
            return self.pay_with_grpc(id.unwrap_or_default(), SOON).await;
        }
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        stream.set_zero_linger().unwrap();
        let key = id.map(|id| format!("\r\nidempotency-key: {id}")).unwrap_or_default();
        let head = format!("host: bank\r\nconnection: close\r\ncontent-length: 0{key}");
        let request = format!("POST /customers/1/payments/500 HTTP/1.1\r\n{head}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        match response[9..12].parse().unwrap() {
            200 => Ok((
                response.rsplit('\n').next().unwrap().parse().unwrap(),
                response.contains("idempotent-replayed: true"),
            )),
            status => Err(status),
        }
    }

    async fn pay_with_grpc(&self, id: &str, deadline: Duration) -> Result<(i64, bool), u16> {
        let mut client = PaymentsClient::connect(format!("http://{}", self.address))
            .await
            .unwrap();
        let (customer, id, cents) = (1, id.to_owned(), 500);
        let mut request = Request::new(PayRequest { customer, id, cents });
        request.set_timeout(deadline);
        let reply = client.pay(request).await.map_err(|status| match status.code() {
            Code::InvalidArgument => 400,
            Code::Internal => 500,
            Code::Unavailable => 503,
            Code::Cancelled => 504,
            _ => panic!("{status}"),
        });
        reply.map(|reply| {
            (
                reply.get_ref().receipt,
                reply.metadata().contains_key("idempotent-replayed"),
            )
        })
    }

    async fn until_stopped(&mut self) {
        let has_stopped = async || self.process.ended().is_some_and(|status| status.success());
        eventually("the replica stops", SOON, has_stopped).await;
    }
}

#[tokio::test]
async fn body_finishes_after_client_disconnects() {
    for framework in FRAMEWORKS {
        let bank = Bank::open().await;
        let (replica, blocker) = (Replica::start(&bank, framework), bank.block_inserts().await);
        poll_until(replica.pay("a"), bank.until_blocked()).await;
        tokio::time::sleep(NOTICE).await;
        drop(blocker);
        assert_eq!(replica.pay("a").await, Ok(1));
        assert_eq!(replica.pay(&"a".repeat(1_100)).await, Err(400));
    }
}

#[tokio::test]
async fn replay_is_marked_and_request_without_key_is_never_one() {
    for framework in FRAMEWORKS {
        let bank = Bank::open().await;
        let replica = Replica::start(&bank, framework);
        for (id, reply) in [
            (Some("a"), (1, false)),
            (Some("a"), (1, true)),
            (None, (2, false)),
            (None, (3, false)),
        ] {
            assert_eq!(replica.send(id).await, Ok(reply));
        }
        assert_eq!(replica.pay("").await, if replica.is_grpc { Ok(4) } else { Err(400) });
    }
}

/// actix-web is not tested, because it has no timeout for handlers.
#[tokio::test]
async fn body_finishes_after_request_deadline() {
    let bank = Bank::open().await;
    let (axum, tonic) = (Replica::start(&bank, "axum"), Replica::start(&bank, "tonic"));
    let blocker = bank.block_inserts().await;
    let late = tokio::join!(axum.pay("a"), tonic.pay("b"), tonic.pay_with_grpc("c", SOON / 4));
    assert_eq!(late, (Err(504), Err(504), Err(504)));
    drop(blocker);
    for id in ["a", "b", "c"] {
        axum.pay(id).await.unwrap();
    }
    assert_eq!(bank.receipts(), "1 2 3");
}

#[tokio::test]
async fn sigterm_rejects_waiters_and_lets_running_body_finish() {
    for framework in FRAMEWORKS {
        let bank = Bank::open().await;
        let (mut old, new) = (Replica::start(&bank, framework), Replica::start(&bank, framework));
        let _held = bank.locks.lock("payment:1:held").acquire().await.unwrap();
        let blocker = bank.block_inserts().await;
        poll_until(old.pay("a"), bank.until_blocked()).await;
        let terminate = async {
            bank.until("SELECT count(*) = 1 FROM distributed_lock.waiter").await;
            old.process.terminate();
        };
        assert_eq!(tokio::join!(old.pay("held"), terminate).0, Err(503));
        tokio::time::sleep(NOTICE).await;
        drop(blocker);
        assert_eq!(new.pay("a").await, Ok(1));
        old.until_stopped().await;
    }
}

#[tokio::test]
async fn lost_lease_is_not_reported_as_retryable() {
    for framework in FRAMEWORKS {
        let bank = Bank::open().await;
        let (replica, _blocker) = (Replica::start(&bank, framework), bank.block_inserts().await);
        let mut paid = pin!(replica.pay("a"));
        poll_until(&mut paid, bank.until_blocked()).await;
        bank.locks.force_release("payment:1:a").await.unwrap();
        // The first regular renewal would race with the request timeout: both take 10 s. A manager
        // also renews after it reconnects, so end its sessions, and send it another request.
        let sessions = "pg_stat_activity WHERE application_name = 'distributed-lock'";
        bank.server
            .sql(&format!("SELECT pg_terminate_backend(pid, 60000) FROM {sessions}"));
        let fails = async { assert_eq!(within(SOON, "the response", paid).await, Err(500)) };
        poll_until(replica.pay("b"), fails).await;
    }
}
