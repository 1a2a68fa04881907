#!/usr/bin/env bash
# Packages from crates.io: serde_with 3.25.0, serde_json 1.0.158.
#
# A duration of whole milliseconds is written with DurationSecondsWithFrac<String>, and read with the same helper.
#
# Expected: it comes back. A string has room for all digits.
#
# What happens: some durations are written with the rounding error of a float. The reader allows nine decimals, and refuses them.
# Round values pass, so a test is unlikely to notice.
#
# What to do: write a whole number, for example with DurationMilliSeconds<u64>.
#
# Output seen:
#   2.5s is written as "2.5": read back
#   2.869s is written as "2.8689999999999998": refused
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
cd "$tmp"

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
edition = "2024"

[dependencies]
serde_with = { version = "=3.25.0", default-features = false, features = ["std"] }
serde_json = "=1.0.158"
TOML
cat >src/main.rs <<'RUST'
use serde_with::{As, DurationSecondsWithFrac};
use std::time::Duration;

type Helper = As<DurationSecondsWithFrac<String>>;

fn main() {
    for duration in [2_500, 2_869].map(Duration::from_millis) {
        let written = Helper::serialize(&duration, serde_json::value::Serializer).unwrap();
        let read: Result<Duration, _> = Helper::deserialize(&written);
        println!("{duration:?} is written as {written}: {}", if read.is_ok() { "read back" } else { "refused" });
    }
}
RUST
CARGO_TARGET_DIR=$tmp/target cargo run --quiet | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
