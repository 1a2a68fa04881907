//! A headless Chromium that a test owns.

use std::fs;
use std::process::Stdio;

use fantoccini::{Client, ClientBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use lock_tests::process::{Owned, Piped, command, find_program};
use lock_tests::server::unused_port;
use lock_tests::{TIMEOUT, eventually_blocking};
use serde_json::{Map, json};
use tempfile::TempDir;

pub(crate) struct Browser {
    pub(crate) client: Client,
    _driver: Piped,
    /// Started by the test, because a killed driver would leave its own browser running.
    _chromium: Owned,
    _profile: TempDir,
}

impl Browser {
    /// `light` or `dark`: the colours that the user prefers.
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
        if rustix::process::geteuid().is_root() {
            // Chromium does not start as root without it.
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

        // With port 0, the driver takes a port that is free on ::1, and ends if 127.0.0.1 has that
        // one in use.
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
            _chromium: chromium,
            _profile: profile,
        }
    }
}
