//! The keys and values that every `LockStore` is given.

use std::path::Path;

use lock_runtime::LockManager;
use lock_tests::sqlite_store::SqliteStore;
use rusqlite::Connection;
use tempfile::NamedTempFile;

use crate::sample::{Sample, grown};
use crate::{shop, stored};

const ITEMS: Sample = Sample(include_str!("samples/store.txt"));

async fn connect(path: &Path) -> (LockManager, Connection) {
    let builder = LockManager::builder().store(SqliteStore::open(path).unwrap());
    (
        builder.owner("one").connect().await.unwrap(),
        Connection::open(path).unwrap(),
    )
}

#[tokio::test]
async fn items_are_reproduced() {
    let file = NamedTempFile::new().unwrap();
    let (locks, database) = connect(file.path()).await;
    let _guard = shop::write_lock(&locks).await;
    shop::write_results(&locks).await;
    shop::write_schedules(&locks);
    let query = "SELECT 'lock | ' || key || ' | ' || token FROM locks
        UNION ALL SELECT 'value | ' || key || ' | ' || value FROM lock_values";
    let mut query = database.prepare(query).unwrap();
    let dump = || query.query_map([], |row| row.get(0)).unwrap().flatten().collect();
    ITEMS.assert_reproduced(dump).await;
}

#[tokio::test]
async fn items_are_read() {
    for version in [str::to_owned, grown] {
        let file = NamedTempFile::new().unwrap();
        let (locks, database) = connect(file.path()).await;
        for item in stored::sample("store.txt").items() {
            let insert = match &*item[0] {
                "lock" => "INSERT INTO locks VALUES (NULL, ?, ?, 4e9)",
                _ => "INSERT INTO lock_values VALUES (?, ?, 4e9)",
            };
            database.execute(insert, [&item[1], &version(&item[2])]).unwrap();
        }
        shop::read_lock(&locks).await;
        shop::read_results(&locks).await;
        shop::read_schedules(&locks).await;
    }
}
