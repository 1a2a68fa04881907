//! The keys and messages on Redis.

use std::collections::BTreeMap;

use lock_runtime::{Fence, LockManager};
use lock_tests::common::ms;
use lock_tests::{Fixture, RedisServer, RedlockGroup};
use redis::{Client, Commands, Connection};

use crate::sample::{LATER_FIELDS, Sample, fill, grown};
use crate::{shop, stored, workshop};

const KEYS: Sample = Sample(include_str!("samples/redis.txt"));
const WORKER: Sample = Sample(include_str!("samples/redis_worker.txt"));
const REDLOCK: Sample = Sample(include_str!("samples/redlock.txt"));
const MESSAGES: Sample = Sample(include_str!("samples/redis_messages.txt"));

fn connect(server: &RedisServer) -> Connection {
    Client::open(server.url()).unwrap().get_connection().unwrap()
}

/// Returns the commands that would restore the server's keys.
fn dump(server: &RedisServer) -> Vec<String> {
    let (mut connection, mut lines) = (connect(server), Vec::new());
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

fn restore(server: &RedisServer, commands: impl Iterator<Item = Vec<String>>) {
    let mut connection = connect(server);
    for command in commands {
        redis::cmd(&command[0])
            .arg(&command[1..])
            .exec(&mut connection)
            .unwrap();
    }
}

/// Sorts the fields of JSON objects, because Lua writes them in any order.
fn sorted(value: &str) -> String {
    let Ok(mut json) = serde_json::from_str::<serde_json::Value>(value) else {
        return value.to_owned();
    };
    json.sort_all_objects();
    json.to_string()
}

#[tokio::test]
async fn keys_are_reproduced() {
    let fixture = Fixture::redis().await;
    let _guards = shop::write_all(&fixture).await;
    KEYS.assert_reproduced(|| dump(fixture.server().unwrap())).await;
}

#[tokio::test]
async fn keys_are_read() {
    let fixture = Fixture::redis().await;
    restore(fixture.server().unwrap(), stored::sample("redis.txt").items());
    shop::read_all(fixture.manager()).await;
}

#[tokio::test]
async fn keys_with_unknown_fields_are_read() {
    let fixture = Fixture::redis().await;
    let commands = KEYS
        .items()
        .map(|command| command.iter().map(|word| grown(word)).collect());
    restore(fixture.server().unwrap(), commands);
    shop::read_all(fixture.manager()).await;
}

#[tokio::test]
async fn holder_and_waiter_with_unknown_fields_keep_their_turns() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let guard = shop::write_lock(fixture.manager()).await;
    server.cli(&["APPEND", "lock:order", LATER_FIELDS]);
    let position = KEYS.items().find(|command| command[1].contains(":waiters:")).unwrap();
    let (value, fields) = position[3].split_once('\n').unwrap();
    let mut connection = connect(server);
    let mut subscriber = connection.as_pubsub();
    subscriber.subscribe(fields.rsplit(' ').nth(1)).unwrap();
    subscriber.set_read_timeout(Some(lock_tests::TIMEOUT)).unwrap();
    server.cli(&["ZADD", &position[1], &position[2], &grown(&position[3])]);
    shop::pass_lock_through_waiter(&fixture, guard, || {
        assert!(server.get("lock:order").unwrap().starts_with(&grown(value)));
        let grant: String = subscriber.get_message().unwrap().get_payload().unwrap();
        assert!(value.starts_with(grant.rsplit(' ').next().unwrap()), "{grant}");
    })
    .await;
}

#[tokio::test]
async fn waiter_without_terms_of_grant_keeps_its_turn() {
    let fixture = Fixture::redis().await;
    let as_before = |word: &String| word.replace(" 0 1 1 ", " 1 1 1 ").replace(" grant=600000,1", "");
    let commands = KEYS.items().map(|command| command.iter().map(as_before).collect());
    restore(fixture.server().unwrap(), commands);
    shop::assert_lock_is_reserved_for_waiter(fixture.manager()).await;
}

#[tokio::test]
async fn jobs_without_place_are_read() {
    let as_before = |word: &String| word.replace(r#""place":1,"#, "");
    let fixture = Fixture::redis().await;
    let commands = KEYS.items().map(|command| command.iter().map(as_before).collect());
    restore(fixture.server().unwrap(), commands);
    shop::read_all(fixture.manager()).await;

    let fixture = Fixture::redis().await;
    let commands = WORKER.items().map(|command| command.iter().map(as_before).collect());
    restore(fixture.server().unwrap(), commands);
    workshop::read(&fixture).await;
}

#[tokio::test]
async fn value_of_another_library_with_many_fields_is_no_semaphore() {
    let fixture = Fixture::redis().await;
    fixture
        .server()
        .unwrap()
        .cli(&["SET", "lock:printers", "host\tjob\t1700\t42\tmore"]);
    let permit = fixture.manager().lock("printers").permits(2).try_acquire().await;
    assert!(permit.unwrap().is_none());
}

#[tokio::test]
async fn lock_that_is_reserved_for_reader_with_unknown_fields_has_no_holder() {
    let fixture = Fixture::redis().await;
    let reader = KEYS.items().find(|command| command[1] == "lock:prices").unwrap();
    let reserved = format!("{}\t-next", grown(&reader[2]));
    let guard = fixture.manager().lock("prices").shared().acquire().await.unwrap();
    fixture.server().unwrap().cli(&["SET", "lock:prices", &reserved]);
    assert!(guard.lease().extend().await.unwrap_err().is_lost());
}

#[tokio::test]
async fn keys_of_a_worker_are_reproduced() {
    let fixture = Fixture::redis().await;
    let _guard = workshop::write(&fixture).await;
    WORKER.assert_reproduced(|| dump(fixture.server().unwrap())).await;
}

#[tokio::test]
async fn keys_of_a_worker_are_read() {
    let fixture = Fixture::redis().await;
    restore(fixture.server().unwrap(), stored::sample("redis_worker.txt").items());
    workshop::read(&fixture).await;
}

#[tokio::test]
async fn keys_of_redlock_are_reproduced() {
    let group = RedlockGroup::start(3);
    let locks = LockManager::builder().url(group.url()).owner("one").connect().await;
    let _guard = shop::write_lock(&locks.unwrap()).await;
    let voter = &group.members[group.with_key("lock:order")[0]];
    REDLOCK.assert_reproduced(|| dump(voter)).await;
}

#[tokio::test]
async fn keys_of_redlock_are_read() {
    let group = RedlockGroup::start(3);
    for server in &group.members {
        restore(server, stored::sample("redlock.txt").items());
        // With the sample's run id, the server would count as restarted, and not vote.
        let info = server.cli(&["INFO", "server"]);
        let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap();
        server.cli(&["SET", "lock:distributed-lock:voter", run_id, "XX"]);
    }
    let locks = LockManager::connect(&group.url()).await.unwrap();
    shop::read_lock(&locks).await;
    let next = locks.lock("other").acquire().await.unwrap();
    assert!(next.fence() > Fence::new(4_000_000_000_000_000));
}

#[tokio::test]
async fn messages_are_reproduced() {
    let fixture = Fixture::redis().await;
    let (mut connection, mut seen) = (connect(fixture.server().unwrap()), Vec::new());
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
    for later_fields in ["", " later 7"] {
        let fixture = Fixture::redis().await;
        let grant = MESSAGES.0.split('"').nth(1).unwrap();
        let send = || {
            for line in dump(fixture.server().unwrap())
                .iter()
                .filter(|line| line.contains(":waiters:"))
            {
                let position: Vec<_> = line.rsplit(" | ").next().unwrap().split(' ').collect();
                if let [token, .., request, channel, _terms] = position[..] {
                    let message = fill(grant, [shop::FENCE, request, token]) + later_fields;
                    fixture.server().unwrap().cli(&["PUBLISH", channel, &message]);
                }
            }
        };
        shop::read_grant(&fixture, send).await;
    }
}
