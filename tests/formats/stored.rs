//! What a revision has stored: this one, or the one whose sources are in `LOCK_TESTS_STORED_BY`.
//!
//! The tests of each revision show that it stores what its samples have, so it need not be built.

use std::path::{Path, PathBuf};
use std::{env, fs};

use crate::sample::Sample;

/// Where the samples are, and where early revisions have them.
const FOLDERS: [&str; 2] = ["tests/formats/samples", "tests/tests/formats/samples"];

pub(crate) fn sample(name: &str) -> Sample {
    let folder = FOLDERS
        .into_iter()
        .map(|folder| root().join(folder))
        .find(|folder| folder.is_dir())
        .expect("LOCK_TESTS_STORED_BY names the root of a workspace");
    Sample(read(&folder.join(name)).leak())
}

/// Returns that revision's `postgres::SCHEMA`.
pub(crate) fn schema() -> String {
    let folder = root().join("lock-runtime/src/backend/postgres");
    let source = read(&folder.join("schema.rs"));
    let parts = source.split("include_str!(\"").skip(1);
    parts
        .map(|rest| read(&folder.join(rest.split_once('"').unwrap().0)))
        .collect()
}

fn root() -> PathBuf {
    match env::var_os("LOCK_TESTS_STORED_BY") {
        Some(root) => root.into(),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join(".."),
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
