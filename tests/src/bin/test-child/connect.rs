//! `connect URL [CA_FILE]`: connects with this process's environment, and prints `connected` or the
//! error. `CA_FILE` is passed to `LockManagerBuilder::tls`.

use lock_runtime::{LockManager, Tls};

pub(crate) fn run(arguments: &[&str]) {
    let builder = match arguments {
        [url] => LockManager::builder().url(*url),
        [url, ca] => LockManager::builder()
            .url(*url)
            .tls(Tls::new().ca(std::fs::read(ca).unwrap())),
        _ => panic!("usage: connect URL [CA_FILE]"),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.unwrap().block_on(builder.connect()) {
        Ok(_) => println!("connected"),
        Err(error) => println!("{error}\n{error:?}"),
    }
}
