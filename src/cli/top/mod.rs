//! `tollkeeper top`: the web console's live view, in a terminal.
//!
//! One thread polls the admin API and another reads keys. Both send events to the main thread,
//! which draws the screen, so a slow server never blocks input.

mod screen;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use clap::Args;
use console::{Key, Term};
use serde_json::json;

use crate::admin::bodies::{Lookback, TopQuery, TopReport};
use crate::policy::HASH;

use super::http::{AdminClient, AdminError};
use super::{explain, fail, succeed};

use screen::{Screen, Tab};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

const RESIZE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Switches to the alternate screen, hides the cursor and disables line wrapping.
const ENTER_ALT_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE_ALT_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// Monitor current problems, check rates, the most denied keys, the keys nearest to their quota,
/// the busiest keys, the status of limits and nodes, and the stages that cause latency. In a
/// cluster, the figures cover all nodes.
///
/// The bottom line lists the keyboard shortcuts. If the output is not a terminal, prints the
/// figures once. Exits 0 on success, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper top
  tollkeeper top media.images_post --last hour | cat")]
pub(super) struct Top {
    /// Show only this limit: API.LIMIT, or API.LIMIT.WINDOW
    limit: Option<String>,
    /// Time range for ranking the top offenders
    #[arg(long, value_name = "SPAN", default_value = "minute", value_parser = Lookback::ALL.map(Lookback::name))]
    last: String,
    #[command(flatten)]
    node: AdminClient,
}

/// The selection that determines what is fetched from the server.
#[derive(Clone, Default, PartialEq)]
struct Query {
    span: Lookback,
    /// Empty for all limits.
    limit: String,
    /// The key whose usage is shown instead of the tabs, if any.
    subject: Option<Subject>,
}

#[derive(Clone, PartialEq)]
struct Subject {
    api: String,
    hash: String,
}

/// The report, and the selected subject's usage as text. The text is empty without a subject.
type FetchResult = Result<(TopReport, String), AdminError>;

enum Event {
    Key(Key),
    Fetched(Box<FetchResult>),
    /// The user has quit, or reading the keyboard has failed.
    Quit(io::Result<()>),
}

impl Top {
    pub(super) fn run(self) -> ExitCode {
        let Self { limit, last, node } = self;
        let span = Lookback::ALL.into_iter().find(|span| span.name() == last).unwrap_or_default();
        let query = Query { span, limit: limit.unwrap_or_default(), subject: None };
        let report = match query.fetch(&node) {
            Ok((report, _)) if node.json => return succeed(&json!(report).to_string()),
            Ok((report, _)) => report,
            Err(error) => return error.print(&node),
        };

        let screen = Screen { server: node.admin.to_string(), query, report, ..Screen::default() };
        if !io::stdout().is_terminal() {
            return succeed(&screen.as_text());
        }

        let terminal = Term::stdout();
        let watched =
            terminal.write_str(ENTER_ALT_SCREEN).and_then(|()| event_loop(&terminal, screen, node));
        let _ = terminal.write_str(LEAVE_ALT_SCREEN);
        watched.map_or_else(
            |error| fail(&format!("cannot use the terminal: {error}")),
            |()| ExitCode::SUCCESS,
        )
    }
}

impl Query {
    fn fetch(&self, node: &AdminClient) -> FetchResult {
        let query = TopQuery { span: self.span, limit: self.limit.clone(), filter: String::new() };
        let (top, _) = node.post("/v1/top", &query)?;
        let Some(Subject { api, hash }) = &self.subject else { return Ok((top, String::new())) };
        let subject = json!({ "api": api, "attributes": { HASH: hash } });
        Ok((top, explain::usage_text(&node.post("/v1/usage", &subject)?.0)))
    }

    /// Fetches periodically, and at once when the query changes. Returns when `queries` is closed.
    fn poll_loop(mut self, node: &AdminClient, queries: &Receiver<Self>, events: &Sender<Event>) {
        loop {
            match queries.recv_timeout(REFRESH_INTERVAL) {
                Ok(query) => self = queries.try_iter().last().unwrap_or(query),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let _ = events.send(Event::Fetched(Box::new(self.fetch(node))));
        }
    }
}

fn event_loop(terminal: &Term, mut screen: Screen, node: AdminClient) -> io::Result<()> {
    let (query, queries) = channel();
    let (event, events) = channel();
    let first = screen.query.clone();
    let keys = event.clone();
    std::thread::spawn(move || first.poll_loop(&node, &queries, &event));
    std::thread::spawn(move || keys.send(Event::Quit(read_keys(&keys))).is_ok());

    let mut shown_frame = String::new();
    let mut shown_width = 0;
    loop {
        let (height, width) = terminal.size();
        let lines = screen.lines(width.into(), height.into());
        // Erase each line just before writing it, to avoid flicker.
        let frame = format!("\x1b[H\x1b[K{}", lines.join("\r\n\x1b[K"));
        if frame != shown_frame || width != shown_width {
            terminal.write_str(&frame)?;
            shown_frame = frame;
            shown_width = width;
        }

        let before = screen.query.clone();
        match events.recv_timeout(RESIZE_POLL_INTERVAL) {
            Ok(Event::Key(key)) => handle_key(&mut screen, &key),
            Ok(Event::Fetched(answer)) => match *answer {
                Ok((report, usage)) => {
                    screen.report = report;
                    screen.usage = usage;
                    screen.last_error = None;
                }
                Err(AdminError::Refused(reason)) => screen.last_error = Some(reason),
                Err(AdminError::Unreachable(reason)) => {
                    screen.last_error = Some(reason.to_string())
                }
            },
            Ok(Event::Quit(result)) => return result,
            Err(_) => {}
        }

        if screen.query != before {
            let _ = query.send(screen.query.clone());
        }
    }
}

/// Forwards key presses until the user quits.
///
/// The terminal is in raw mode while this waits for a key, so this must return before the process
/// exits.
fn read_keys(events: &Sender<Event>) -> io::Result<()> {
    loop {
        match Term::stdout().read_key_raw()? {
            Key::Char('q') | Key::CtrlC => return Ok(()),
            key => _ = events.send(Event::Key(key)),
        }
    }
}

fn handle_key(screen: &mut Screen, key: &Key) {
    let Screen { query, tab, selected_row, report, .. } = screen;
    match key {
        Key::Escape if query.subject.is_some() => query.subject = None,
        _ if query.subject.is_some() => {}
        Key::Escape => query.limit.clear(),
        Key::Tab | Key::ArrowRight => {
            *tab = tab.next();
            *selected_row = 0;
        }
        Key::BackTab | Key::ArrowLeft => {
            *tab = tab.previous();
            *selected_row = 0;
        }
        Key::ArrowDown | Key::Char('j') => *selected_row += 1,
        Key::ArrowUp | Key::Char('k') => *selected_row = selected_row.saturating_sub(1),
        Key::Char('m') => query.span = Lookback::Minute,
        Key::Char('h') => query.span = Lookback::Hour,
        Key::Char('d') => query.span = Lookback::Day,
        Key::Enter if *tab == Tab::Limits => {
            query.limit = report
                .limits
                .get(*selected_row)
                .map(|limit| limit.name.clone())
                .unwrap_or_default();
            *tab = Tab::Denied;
            *selected_row = 0;
        }
        Key::Enter => {
            let list = match tab {
                Tab::Denied => &report.denied,
                Tab::Nearest => &report.nearest,
                Tab::Busiest => &report.busiest,
                Tab::Limits | Tab::Nodes | Tab::Latency => return,
            };
            query.subject = list
                .get(*selected_row)
                .map(|offender| Subject { api: offender.api.clone(), hash: offender.hash.clone() });
        }
        _ => {}
    }
}
