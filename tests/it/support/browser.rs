//! A minimal WebDriver client that controls a headless Chromium through `chromedriver`.

use std::cell::Cell;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tollkeeper_testkit::{eventually, report_skipped, reserve};

/// A browser with one tab. It ends when this is dropped.
pub(crate) struct Browser {
    driver: Child,
    session: String,
    pub(crate) clicks: Cell<u32>,
}

fn agent() -> ureq::Agent {
    ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build().new_agent()
}

impl Browser {
    /// Returns `None` if the test must be skipped.
    pub(crate) fn start() -> Option<Self> {
        let address = reserve(1)[0];
        let mut driver = Command::new("chromedriver");
        driver
            .arg(format!("--port={}", address.port()))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let driver =
            driver.spawn().inspect_err(|_| report_skipped("there is no chromedriver")).ok()?;
        let mut browser =
            Self { driver, session: format!("http://{address}/session"), clicks: 0.into() };
        let flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-sync --hide-scrollbars \
                     --disable-background-networking --disable-component-update --disable-dev-shm-usage";
        // Chromium does not start as root with its sandbox.
        let as_root = rustix::process::geteuid().is_root().then_some("--no-sandbox");
        let flags: Vec<_> = flags.split(' ').chain(as_root).collect();
        let capabilities = json!({ "capabilities": { "alwaysMatch": { "goog:chromeOptions": { "args": flags } } } });
        let session = eventually(|| browser.call("", &capabilities));
        browser.session += &format!("/{}", session["sessionId"].as_str().unwrap());
        browser.resize(1280, 800);
        Some(browser)
    }

    fn call(&self, path: &str, body: &Value) -> Result<Value, String> {
        let answer = agent().post(format!("{}{path}", self.session)).send(body.to_string());
        let mut answer = answer.map_err(|error| error.to_string())?;
        let mut body: Value = serde_json::from_reader(answer.body_mut().as_reader()).unwrap();
        if answer.status().is_success() {
            Ok(body["value"].take())
        } else {
            Err(body["value"]["message"].to_string())
        }
    }

    fn devtools(&self, command: &str, parameters: Value) -> Value {
        self.call("/goog/cdp/execute", &json!({ "cmd": command, "params": parameters })).unwrap()
    }

    pub(crate) fn go(&self, url: &str) {
        self.call("/url", &json!({ "url": url })).unwrap();
    }

    /// The value of an expression in JavaScript.
    pub(crate) fn value(&self, expression: &str) -> Value {
        self.call("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
            .unwrap()
    }

    /// Waits until an element shows some words, and returns all its text.
    #[track_caller]
    pub(crate) fn see(&self, selector: &str, words: &str) -> String {
        eventually(|| {
            let text = self.value(&format!("document.querySelector({selector:?})?.innerText"));
            let text = text.as_str().filter(|text| text.contains(words)).map(str::to_owned);
            text.ok_or_else(|| {
                format!("{selector} lacks {words:?}: {}", self.value("document.body.innerText"))
            })
        })
    }

    #[track_caller]
    pub(crate) fn click(&self, selector: &str) {
        self.clicks.update(|clicks| clicks + 1);
        eventually(|| {
            let found =
                self.call("/element", &json!({ "using": "css selector", "value": selector }))?;
            let id = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
            self.call(&format!("/element/{id}/click"), &json!({}))
        });
    }

    /// Waits until an element has the focus, and presses keys. `\t` is Tab, and `\n` is Enter.
    #[track_caller]
    pub(crate) fn press(&self, focused: &str, keys: &str) {
        self.see(&format!("{focused}:focus"), "");
        let keys = keys.replace('\t', "\u{e004}").replace('\n', "\u{e007}");
        let press = |key| {
            ["keyDown", "keyUp"].map(|event_type| json!({ "type": event_type, "value": key }))
        };
        let presses: Vec<_> = keys.chars().flat_map(press).collect();
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": presses });
        self.call("/actions", &json!({ "actions": [keyboard] })).unwrap();
    }

    pub(crate) fn paste(&self, text: &str) {
        self.devtools("Input.insertText", json!({ "text": text }));
    }

    pub(crate) fn resize(&self, width: u64, height: u64) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", size);
    }

    /// Saves a picture of the whole page. `scheme` is `light` or `dark`.
    pub(crate) fn photograph(&self, width: u64, scheme: &str, file: &Path) {
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.devtools("Emulation.setEmulatedMedia", json!({ "features": features }));
        self.resize(width, self.value("document.documentElement.offsetHeight").as_u64().unwrap());
        let picture = self.devtools("Page.captureScreenshot", json!({}));
        std::fs::write(file, BASE64_STANDARD.decode(picture["data"].as_str().unwrap()).unwrap())
            .unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = agent().delete(&self.session).call();
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
