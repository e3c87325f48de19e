//! `tollkeeper init`: writes a starter policy from a template.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, ValueEnum};

use crate::policy::{Policy, Source};

use super::policy::DUMMY_SEED;
use super::{fail, succeed};

/// The API name in the templates, which `--api` replaces.
const API: &str = "shop";

/// Create a starter policy with comments and tests. Never overwrites an existing file. Exits 0 on
/// success, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper init
  tollkeeper init keys --api search --output search.toml")]
pub(super) struct Init {
    /// Template for the policy
    #[arg(value_enum, default_value_t = PolicyTemplate::Address)]
    case: PolicyTemplate,
    /// Name of the API
    #[arg(long, value_name = "NAME", default_value = API)]
    api: String,
    /// Output file, or `-` for standard output
    #[arg(long, value_name = "FILE", default_value = "policy.toml")]
    output: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum PolicyTemplate {
    /// Limit requests per client IP address
    Address,
    /// Limit requests per account, with API keys, tiers and a monthly plan
    Keys,
    /// Limit requests and tokens for a language model
    Tokens,
}

impl PolicyTemplate {
    fn policy(self, api: &str) -> String {
        let text = match self {
            Self::Address => include_str!("address.toml"),
            Self::Keys => include_str!("keys.toml"),
            Self::Tokens => include_str!("tokens.toml"),
        };
        text.replace(API, api)
    }
}

impl Init {
    pub(super) fn run(self) -> ExitCode {
        let text = self.case.policy(&self.api);
        let name = self.output.display().to_string();

        // The templates are valid, so a compile error can only come from the API name.
        let is_name =
            self.api.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        if !is_name || Policy::compile(&[Source { name: &name, text: &text }], &DUMMY_SEED).is_err()
        {
            return fail(&format!(
                "--api must have up to 64 letters, digits, `_` and `-`, begin with a letter or `_`, and \
                 not be `inline`, but is `{}`",
                self.api
            ));
        }

        if name == "-" {
            return succeed(&text);
        }
        match File::create_new(&self.output).and_then(|mut file| file.write_all(text.as_bytes())) {
            Ok(()) => succeed(&format!(
                "wrote {name}; adjust its limits, then run\n  tollkeeper policy test {name}\n  \
                 tollkeeper serve --policy {name}"
            )),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => fail(&format!(
                "{name} already exists and was not changed; choose another file with --output"
            )),
            Err(error) => fail(&format!("cannot write {name}: {error}")),
        }
    }
}
