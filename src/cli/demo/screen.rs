//! Shows the figures below the lines to paste. A terminal gets them again in the same place, so the
//! lines above can be selected. Any other output gets them when a node changes, and now and then.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use console::{Term, style, truncate_str};

use crate::cli::succeed;

use super::input::is_in_foreground;

/// How often an output that is no terminal gets the figures while no node changes.
const PRINT_INTERVAL: Duration = Duration::from_secs(5);

const KEY_HELP: &str = "Press k to kill the leader, which comes back by itself, or q to quit.";

const ERASE_LINE: &str = "\r\x1b[K";
const ERASE_BELOW: &str = "\x1b[J";
const ERASE_SCREEN: &str = "\x1b[H\x1b[J";
const ONE_LINE_UP: &str = "\x1b[A";

/// The text that changes. Each of its lines ends with a newline.
#[derive(Default)]
pub(super) struct StatsText {
    pub(super) nodes: String,
    pub(super) counts: String,
}

#[derive(Default)]
pub(super) struct DemoScreen {
    /// The text above the figures.
    welcome: String,
    /// The height and width for which the screen was drawn. With others, or `None`, the cursor's
    /// place is unknown, so all is drawn again.
    drawn_size: Option<(u16, u16)>,
    /// How many lines above the cursor the next figures overwrite.
    drawn_lines: usize,
    printed_nodes: String,
    printed_at: Option<Instant>,
}

impl DemoScreen {
    pub(super) fn open(welcome: String) -> Self {
        succeed(&welcome);
        Self { welcome, drawn_size: Some(Term::stdout().size()), ..Self::default() }
    }

    /// Notes that another program has written to the terminal.
    pub(super) fn invalidate(&mut self) {
        self.drawn_size = None;
    }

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

    /// Prints the figures for good, and uncut.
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
            succeed(&self.welcome);
            self.drawn_size = Some((height, width));
            self.drawn_lines = 0;
        }

        // The cursor could not go back over lines that have wrapped, or have left the screen.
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
