//! Prints the text and warnings of the policy commands, with control characters escaped. A closed
//! pipe is not an error.

use std::io::{self, Write};

use crate::policy::{LoadError, Policy, printable, printable_lines};

pub(super) fn print(text: &str) {
    let _ = write!(io::stdout().lock(), "{}", printable_lines(text));
}

pub(super) fn print_warning(text: &str) {
    let _ = writeln!(io::stderr().lock(), "warning: {}", printable(text));
}

pub(super) fn print_warnings(policy: &Policy) {
    policy.warnings().iter().for_each(print_load_warning);
}

pub(super) fn print_load_warning(warning: &LoadError) {
    print_warning(&warning.to_string());
    let help = warning.help.as_deref().unwrap_or_default();
    let _ = writeln!(io::stderr().lock(), "  help: {}", printable(help));
}
