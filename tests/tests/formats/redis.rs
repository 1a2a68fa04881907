//! The keys and messages on Redis.

use std::collections::BTreeMap;

use lock_tests::Fixture;
use lock_tests::common::ms;
use redis::{Client, Commands, Connection};

use crate::sample::{Sample, fill};
use crate::shop;

const KEYS: Sample = Sample(include_str!("samples/redis.txt"));
const MESSAGES: Sample = Sample(include_str!("samples/redis_messages.txt"));

fn connect(fixture: &Fixture) -> Connection {
    Client::open(fixture.url()).unwrap().get_connection().unwrap()
}

/// Returns the commands that would restore the server's keys.
fn dump(fixture: &Fixture) -> Vec<String> {
    let (server, mut connection, mut lines) = (fixture.server().unwrap(), connect(fixture), Vec::new());
    for key in server.keys() {
        match &*server.cli(&["TYPE", &key]) {
            "string" => lines.extend(server.get(&key).map(|value| format!("SET | {key} | {value}"))),
            "zset" => {
                let members: Vec<(String, f64)> = connection.zrange_withscores(&key, 0, -1).unwrap();
                lines.extend(
                    members
                        .iter()
                        .map(|(member, score)| format!("ZADD | {key} | {score:.0} | {member}")),
                );
            }
            "hash" => {
                let fields: BTreeMap<String, String> = connection.hgetall(&key).unwrap();
                lines.extend(
                    fields
                        .iter()
                        .map(|(field, value)| format!("HSET | {key} | {field} | {}", sorted(value))),
                );
            }
            // Only the ids of a stream are used.
            "stream" => lines.push(format!("XADD | {key} | * | f | -")),
            other => lines.push(format!("{other} | {key}")),
        }
    }
    lines
}

/// Sorts the fields of a JSON object, because Lua writes them in any order.
fn sorted(value: &str) -> String {
    serde_json::from_str::<BTreeMap<String, serde_json::Value>>(value)
        .map_or_else(|_| value.to_owned(), |fields| serde_json::to_string(&fields).unwrap())
}

#[tokio::test]
async fn keys_are_reproduced() {
    let fixture = Fixture::redis().await;
    let _guards = shop::write_all(&fixture).await;
    KEYS.assert_reproduced(|| dump(&fixture)).await;
}

#[tokio::test]
async fn keys_are_read() {
    let fixture = Fixture::redis().await;
    let mut connection = connect(&fixture);
    for command in KEYS.items() {
        redis::cmd(&command[0])
            .arg(&command[1..])
            .exec(&mut connection)
            .unwrap();
    }
    shop::read_all(fixture.manager()).await;
}

#[tokio::test]
async fn messages_are_reproduced() {
    let fixture = Fixture::redis().await;
    let (mut connection, mut seen) = (connect(&fixture), Vec::new());
    let mut subscriber = connection.as_pubsub();
    subscriber.psubscribe("*").unwrap();
    subscriber.set_read_timeout(Some(ms(50))).unwrap();
    shop::write_messages(&fixture).await;
    let receive = || {
        while let Ok(message) = subscriber.get_message() {
            let text: String = message.get_payload().unwrap();
            seen.push(format!("{} | \"{text}\"", message.get_channel_name()));
        }
        seen.clone()
    };
    MESSAGES.assert_reproduced(receive).await;
}

#[tokio::test]
async fn grant_is_read() {
    let fixture = Fixture::redis().await;
    let grant = MESSAGES.0.split('"').nth(1).unwrap();
    let send = || {
        for line in dump(&fixture).iter().filter(|line| line.contains(":waiters:")) {
            let position: Vec<_> = line.rsplit(" | ").next().unwrap().split(' ').collect();
            if let [token, .., request, channel] = position[..] {
                let message = fill(grant, [shop::FENCE, request, token]);
                fixture.server().unwrap().cli(&["PUBLISH", channel, &message]);
            }
        }
    };
    shop::read_grant(&fixture, send).await;
}
