//! Tests the console of a running `tollkeeper demo`. To regenerate the README's screenshot, run:
//!
//! ```sh
//! TOLLKEEPER_TEST_PICTURES=docs/images/console \
//!     cargo test --release --test it operations::console::demo -- --ignored
//! ```

use std::path::Path;
use std::process::Child;
use std::time::Duration;

use tollkeeper_testkit::{Directory, command, eventually, lock_exclusive, run};

use crate::support::browser::Browser;

use super::{PICTURES, check_page, fits};

struct RunningDemo(Child);

impl Drop for RunningDemo {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until a file has this text, and returns the word that follows it.
fn word_after(file: &Path, before: &str) -> String {
    eventually(|| {
        let text = std::fs::read_to_string(file).unwrap();
        let rest =
            text.split_once(before).and_then(|(_, rest)| rest.split_once(char::is_whitespace));
        rest.map(|(word, _)| word.to_owned()).ok_or(text)
    })
}

#[test]
#[ignore = "needs a browser; .ci/run runs it"]
fn operators_get_their_first_questions_answered() {
    let _exclusive = lock_exclusive();
    let Some(browser) = Browser::start() else { return };
    let directory = Directory::new("console-demo");
    let printed = directory.0.join("printed");
    let mut demo = command(["demo"]);
    demo.stdin(std::process::Stdio::piped()).stdout(std::fs::File::create(&printed).unwrap());
    let _demo = RunningDemo(demo.spawn().unwrap());
    let address = word_after(&printed, "http://");
    let server = word_after(&printed, "--server ");
    // Until the user has ordered, the overview lists that limit as never applied.
    run(&mut command(["check", "shop", "POST /orders", "customer=you", "--server", &server]));

    browser.go(&format!("http://{address}"));
    if std::env::var_os(PICTURES).is_some() {
        // Fills the chart.
        std::thread::sleep(Duration::from_secs(52));
    }

    browser.see("#denied li", "customer=greedy");
    browser.see("#speed", "≤");
    browser.see("#ways", "Waits for a quorum");
    check_page(&browser, "overview");

    browser.click("nav [href='#cluster']");
    browser.see("#nodes", env!("CARGO_PKG_VERSION"));
    browser.see(".thirds", "% full");
    check_page(&browser, "cluster");

    browser.press("main", "/");
    browser.press("#search", "greedi\n");
    browser.see("#verdict.warn", "No usage or record");
    browser.see("#similar", "customer=greedy");

    browser.press("main", "/");
    browser.press("#search", "Gr");
    browser.see(".suggestions", "customer=greedy");
    fits(&browser, "suggestions");
    let arrow_down = "\u{e015}";
    browser.press("#search", arrow_down);
    browser.press(".suggestions a", "\n");
    browser.see("h1", "customer=greedy");
}
