//! Starts a headless Chromium for a test.

use std::fs;
use std::process::Stdio;

use fantoccini::{Client, ClientBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use lock_tests::process::{Owned, Piped, command, find_program};
use lock_tests::server::unused_port;
use lock_tests::{TIMEOUT, eventually_blocking};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Map, json};
use tempfile::TempDir;

pub(crate) struct Browser {
    pub(crate) client: Client,
    _driver: Piped,
    /// The test starts Chromium itself. If chromedriver started it, it would outlive the driver.
    chromium: Owned,
    _profile: TempDir,
}

impl Browser {
    /// `colours` is the preferred colour scheme: `light` or `dark`.
    pub(crate) async fn start(width: u32, height: u32, colours: &str) -> Browser {
        let profile = tempfile::tempdir().unwrap();
        let mut chromium = command(find_program("chromium").expect("`cargo xtask ci` installs chromium"));
        chromium.args([
            "--headless",
            "--disable-gpu",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--disable-extensions",
            "--disable-component-extensions-with-background-pages",
            "--disable-software-rasterizer",
            "--in-process-gpu",
            "--disable-features=SpareRendererForSitePerProcess,OptimizationHints,Translate,MediaRouter,WebUIOmniboxPopup,WebUIOmniboxAimPopup,PreloadTopChromeWebUI",
            "--hide-scrollbars",
            "--remote-debugging-port=0",
        ]);
        chromium
            .arg(format!(
                "--blink-settings=preferredColorScheme={}",
                u8::from(colours == "light")
            ))
            .arg(format!("--window-size={width},{height}"))
            .arg(format!("--user-data-dir={}", profile.path().display()));
        // A killed Chromium leaves its temporary files behind.
        chromium.env("TMPDIR", profile.path());
        if geteuid().is_root() {
            // Chromium refuses to run as root with its sandbox enabled.
            chromium.arg("--no-sandbox");
        }
        chromium.arg("about:blank").stdout(Stdio::null()).stderr(Stdio::null());
        let chromium = Owned::spawn(chromium);
        let mut address = String::new();
        eventually_blocking("chromium listens", TIMEOUT, || {
            let file = fs::read_to_string(profile.path().join("DevToolsActivePort"));
            let port = file.ok().and_then(|text| Some(text.split_once('\n')?.0.to_owned()));
            address = port.map_or_else(String::new, |port| format!("127.0.0.1:{port}"));
            !address.is_empty()
        });

        // Avoid port 0: chromedriver would pick a port that is free on IPv6 but may be in use on IPv4.
        let port = unused_port();
        let mut driver = command("chromedriver");
        driver.arg(format!("--port={port}")).stderr(Stdio::null());
        let mut driver = Piped::spawn(driver);
        loop {
            let line = driver.line();
            assert!(!line.is_empty(), "chromedriver has ended: {:?}", driver.lines());
            if line.starts_with("ChromeDriver was started successfully") {
                break;
            }
        }
        let options = json!({ "debuggerAddress": address });
        let capabilities = Map::from_iter([("goog:chromeOptions".to_owned(), options)]);
        let mut builder = ClientBuilder::new(HttpConnector::new());
        let client = builder
            .capabilities(capabilities)
            .connect(&format!("http://127.0.0.1:{port}"))
            .await;
        Browser {
            client: client.unwrap(),
            _driver: driver,
            chromium,
            _profile: profile,
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium's helper processes would outlive it, and write to the profile while it is removed.
        // An error means that it has no process group of its own.
        let _ = kill_process_group(Pid::from_child(self.chromium.child()), Signal::KILL);
    }
}
