//! errors: 3

use lock_runtime::key;

fn main() {
    key!("file:<path");
    key!("file:{path}");
    key!(path);
}
