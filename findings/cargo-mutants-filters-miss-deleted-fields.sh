#!/usr/bin/env bash
# cargo-mutants 27.1.0 from crates.io.
#
# A crate has two functions. `double` multiplies, and `options` builds a struct with `..Default::default()`.
#
# Expected: `--re double` selects only mutants of `double`, and `--exclude-re options` selects none of `options`.
#
# What happens: both filters work for every kind of mutant but one. "delete field" is listed, and so is built and tested, whatever
# its name is. In a large crate, a run for one module pays for such mutants everywhere, and fails if one of them survives.
#
# What to do: select by `--file` where that is enough, and read `missed.txt` instead of the exit status.
#
# Output seen:
#   --re double: delete field retries from struct Options expression in options
#   --exclude-re options: delete field retries from struct Options expression in options
#   --file src/double.rs: no mutant of options
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
cd "$tmp"

CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug --root tools --target-dir build cargo-mutants@27.1.0

cargo new --quiet --lib --vcs none example
cd example
echo 'pub mod double; pub mod options;' >src/lib.rs
echo 'pub fn double(number: u32) -> u32 { number * 2 }' >src/double.rs
cat >src/options.rs <<'RUST'
#[derive(Default)]
pub struct Options { pub retries: u32, pub timeout: u32 }

pub fn options() -> Options { Options { retries: 3, ..Default::default() } }
RUST

look() {
  ../tools/bin/cargo-mutants mutants --list "$@" >listed
  grep -q double listed
  local others
  others=$(sed -n 's/^src\/options.rs:[0-9:]* //p' listed)
  echo "$*: ${others:-no mutant of options}"
}

{
  look --re double
  look --exclude-re options
  look --file src/double.rs
} | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
