//! Shows the demo's statistics below the welcome text.
//!
//! A terminal is redrawn in place, so that the user can select the commands above the statistics.
//! Any other output is appended to.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use console::{Term, style, truncate_str};

use crate::cli::print_output;

use super::input::is_in_foreground;

const PRINT_INTERVAL: Duration = Duration::from_secs(5);

const KEY_HELP: &str = "Press k to kill the leader, which restarts automatically, or q to quit.";

const ERASE_LINE: &str = "\r\x1b[K";
const ERASE_BELOW: &str = "\x1b[J";
const ERASE_SCREEN: &str = "\x1b[H\x1b[J";
const ONE_LINE_UP: &str = "\x1b[A";

/// The part of the screen that changes. Every line ends with a newline.
#[derive(Default)]
pub(super) struct StatsText {
    pub(super) nodes: String,
    pub(super) counts: String,
}

#[derive(Default)]
pub(super) struct DemoScreen {
    welcome: String,
    /// The terminal's height and width at the last full redraw. If the size has changed or this is
    /// `None`, the cursor position is unknown, and the whole screen is redrawn.
    drawn_size: Option<(u16, u16)>,
    /// How many lines the next frame overwrites.
    drawn_lines: usize,
    printed_nodes: String,
    printed_at: Option<Instant>,
}

impl DemoScreen {
    /// Prints the welcome text.
    pub(super) fn open(welcome: String) -> Self {
        print_output(&welcome);
        Self { welcome, drawn_size: Some(Term::stdout().size()), ..Self::default() }
    }

    /// Forces a full redraw, for when another program has written to the terminal.
    pub(super) fn invalidate(&mut self) {
        self.drawn_size = None;
    }

    /// Redraws the statistics on a terminal. Otherwise prints them every `PRINT_INTERVAL`, and
    /// whenever the node table changes.
    pub(super) fn show(&mut self, stats_text: &StatsText) -> io::Result<()> {
        let can_draw =
            is_in_foreground(&io::stdout()) && std::env::var("TERM").as_deref() != Ok("dumb");
        if can_draw {
            return self.draw(stats_text);
        }

        self.drawn_lines = 0;
        let is_due = self.printed_at.is_none_or(|at| at.elapsed() >= PRINT_INTERVAL);
        if is_due || stats_text.nodes != self.printed_nodes {
            self.print(stats_text)?;
        }
        Ok(())
    }

    /// Erases the current frame, if any, and prints the statistics permanently and untruncated.
    pub(super) fn print(&mut self, stats_text: &StatsText) -> io::Result<()> {
        let erase = format!("{ONE_LINE_UP}{ERASE_LINE}").repeat(self.drawn_lines);
        self.drawn_lines = 0;
        self.printed_nodes.clone_from(&stats_text.nodes);
        self.printed_at = Some(Instant::now());
        write(&format!("{erase}\n{}\n{}", stats_text.nodes, stats_text.counts))
    }

    fn draw(&mut self, stats_text: &StatsText) -> io::Result<()> {
        let text =
            format!("\n{}\n{}{}", stats_text.nodes, stats_text.counts, style(KEY_HELP).bold());

        let (height, width) = Term::stdout().size();
        if self.drawn_size != Some((height, width)) {
            write(ERASE_SCREEN)?;
            print_output(&self.welcome);
            self.drawn_size = Some((height, width));
            self.drawn_lines = 0;
        }

        // Clip the frame to the terminal, because the cursor cannot move back over lines that have
        // wrapped or scrolled away.
        let hidden_lines = (text.lines().count() + 1).saturating_sub(height.into());

        let mut frame = ONE_LINE_UP.repeat(self.drawn_lines);
        self.drawn_lines = 0;
        for line in text.lines().skip(hidden_lines) {
            frame += &format!("{ERASE_LINE}{}\n", truncate_str(line, width.into(), "…"));
            self.drawn_lines += 1;
        }
        write(&(frame + ERASE_BELOW))
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}
