//! `tollkeeper top`: the console in a terminal. This file asks the server and reads keys. `screen.rs`
//! draws.

mod screen;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use clap::Args;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, KeyCode, KeyEvent, KeyModifiers};
use serde_json::json;

use crate::frontends::http::admin::{Lookback, TopReport};
use crate::policy::HASH;

use super::http::{AdminClient, AdminError};
use super::{explain, fail, succeed};

use screen::{Screen, Tab};

const REFRESH_EVERY: Duration = Duration::from_secs(1);

/// How long an answer may wait until it is drawn.
const DRAW_WITHIN: Duration = Duration::from_millis(100);

/// Shows what is wrong, how many checks there are, who is denied most, who is nearest to a quota, and
/// how limits and nodes are doing. In a cluster the figures are those of all nodes.
///
/// The bottom line lists the keys. Without a terminal it prints the figures once. Exits 0, or 2 on an
/// error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper top
  tollkeeper top media.images_post --last hour | cat")]
pub(super) struct Top {
    /// Show only this limit: API.LIMIT, or API.LIMIT.WINDOW
    limit: Option<String>,
    /// How far offenders are counted back
    #[arg(long, value_name = "SPAN", default_value = "minute", value_parser = Lookback::ALL.map(Lookback::name))]
    last: String,
    #[command(flatten)]
    node: AdminClient,
}

/// What the server is asked.
#[derive(Clone, Default, PartialEq)]
struct Query {
    span: Lookback,
    /// Empty: all limits.
    limit: String,
    /// An API and the hash of a subject whose usage is shown.
    subject: Option<(String, String)>,
}

/// The report, and the usage of the subject as text.
type Answer = Result<(TopReport, String), AdminError>;

impl Top {
    pub(super) fn run(self) -> ExitCode {
        let Self { limit, last, node } = self;
        let span = Lookback::ALL.into_iter().find(|span| span.name() == last).unwrap_or_default();
        let query = Query { span, limit: limit.unwrap_or_default(), subject: None };
        let report = match query.ask(&node) {
            Ok((report, _)) if node.json => return succeed(&json!(report).to_string()),
            Ok((report, _)) => report,
            Err(error) => return error.print(&node),
        };
        let screen = Screen { server: node.admin.to_string(), query, report, ..Screen::default() };
        if !io::stdout().is_terminal() {
            return succeed(&screen.as_text());
        }
        let watched = ratatui::try_init().and_then(|terminal| watch(terminal, screen, node));
        ratatui::restore();
        watched.map_or_else(
            |error| fail(&format!("cannot use the terminal: {error}")),
            |()| ExitCode::SUCCESS,
        )
    }
}

impl Query {
    fn ask(&self, node: &AdminClient) -> Answer {
        let unreadable = |error| AdminError::Refused(format!("cannot read the answer: {error}"));
        let top = node.post("/v1/top", &json!({ "span": self.span, "limit": self.limit }))?;
        let top = serde_json::from_str(&top).map_err(unreadable)?;
        let Some((api, hash)) = &self.subject else { return Ok((top, String::new())) };
        let usage = node.post("/v1/usage", &json!({ "api": api, "attributes": { HASH: hash } }))?;
        Ok((top, explain::used(&serde_json::from_str(&usage).map_err(unreadable)?)))
    }

    /// Asks again and again. It has a thread of its own, so keys work while the server is slow.
    fn keep_asking(
        mut self,
        node: &AdminClient,
        queries: &Receiver<Self>,
        answers: &Sender<Answer>,
    ) {
        loop {
            match queries.recv_timeout(REFRESH_EVERY) {
                Ok(query) => self = queries.try_iter().last().unwrap_or(query),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let _ = answers.send(self.ask(node));
        }
    }
}

fn watch(mut terminal: DefaultTerminal, mut screen: Screen, node: AdminClient) -> io::Result<()> {
    let ((query, queries), (answer, answers)) = (channel(), channel());
    let first = screen.query.clone();
    std::thread::spawn(move || first.keep_asking(&node, &queries, &answer));
    let mut has_changed = true;
    loop {
        if has_changed {
            terminal.draw(|frame| screen.draw(frame))?;
        }
        has_changed = event::poll(DRAW_WITHIN)?;
        if has_changed && let Some(key) = event::read()?.as_key_press_event() {
            let before = screen.query.clone();
            if !press(&mut screen, key) {
                return Ok(());
            }
            if screen.query != before {
                let _ = query.send(screen.query.clone());
            }
        }
        for answer in answers.try_iter() {
            has_changed = true;
            match answer {
                Ok((report, usage)) => {
                    (screen.report, screen.usage, screen.failure) = (report, usage, None)
                }
                Err(AdminError::Refused(why)) => screen.failure = Some(why),
                Err(AdminError::Unreachable(why)) => screen.failure = Some(why.to_string()),
            }
        }
    }
}

/// Handles a key. Returns false if it ends the command.
fn press(screen: &mut Screen, key: KeyEvent) -> bool {
    let Screen { query, tab, row, report, .. } = screen;
    let mut turn = |by: usize| (*tab, *row) = (Tab::ALL[(*tab as usize + by) % Tab::ALL.len()], 0);
    match key.code {
        KeyCode::Char('q') => return false,
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
        KeyCode::Esc if query.subject.is_some() => query.subject = None,
        _ if query.subject.is_some() => {}
        KeyCode::Esc => query.limit.clear(),
        KeyCode::Tab | KeyCode::Right => turn(1),
        KeyCode::BackTab | KeyCode::Left => turn(Tab::ALL.len() - 1),
        KeyCode::Down | KeyCode::Char('j') => *row += 1,
        KeyCode::Up | KeyCode::Char('k') => *row = row.saturating_sub(1),
        KeyCode::Char('m') => query.span = Lookback::Minute,
        KeyCode::Char('h') => query.span = Lookback::Hour,
        KeyCode::Char('d') => query.span = Lookback::Day,
        KeyCode::Enter if *tab == Tab::Limits => {
            query.limit = report.limits.get(*row).map(|of| of.name.clone()).unwrap_or_default();
            (*tab, *row) = (Tab::Denied, 0);
        }
        KeyCode::Enter if *tab != Tab::Nodes => {
            let list = if *tab == Tab::Denied { &report.denied } else { &report.nearest };
            query.subject = list.get(*row).map(|of| (of.api.clone(), of.hash.clone()));
        }
        _ => {}
    }
    true
}
