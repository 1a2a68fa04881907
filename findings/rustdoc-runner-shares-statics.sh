#!/usr/bin/env bash
# Cargo and rustdoc 1.95.0; no packages.
#
# A library of edition 2024 has two doctests. Each installs a process-wide value once, as examples for a logger, a metrics recorder or
# a lock manager do. Then a cargo runner is configured that does nothing but start the program: `env`.
#
# Expected: the runner changes nothing. Edition 2024 compiles doctests into one program, but each still runs in its own process.
#
# What happens: with a runner, the merged doctests run in one process and share their statics, so the second one fails.
#
# What to do: mark doctests that set global state with `standalone_crate`.
#
# Output seen:
#   merged, no runner: 2 passed; 0 failed
#   merged, runner env: 1 passed; 1 failed
#   standalone_crate, runner env: 2 passed; 0 failed
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
cd "$tmp"
cargo init --quiet --lib --vcs none --edition 2024 --name global

# The attribute of the doctests, then arguments for cargo.
doctests() {
  for number in 1 2; do
    printf '/// ```%s\n/// global::VALUE.set(%s).unwrap();\n/// ```\n' "$1" "$number"
  done >src/lib.rs
  echo 'pub static VALUE: std::sync::OnceLock<u8> = std::sync::OnceLock::new();' >>src/lib.rs
  shift
  (cargo test --doc --target-dir target "$@" 2>&1 || true) | grep -oE '[0-9]+ passed; [0-9]+ failed'
}

runner="target.'cfg(all())'.runner = 'env'"
{
  echo "merged, no runner: $(doctests rust)"
  echo "merged, runner env: $(doctests rust --config "$runner")"
  echo "standalone_crate, runner env: $(doctests standalone_crate --config "$runner")"
} | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
