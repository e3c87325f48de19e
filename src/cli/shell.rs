//! Helpers for printing commands that the user can paste into another terminal.

/// Directories that are on every terminal's `PATH` if they are on one. That does not hold for those
/// of `npx`, `uvx` or a virtual environment.
const STANDARD_BIN_DIRECTORIES: [&str; 3] = ["/usr/bin", "/usr/local/bin", ".cargo/bin"];

const BINARY_NAME: &str = "tollkeeper";

/// Returns the command that runs this binary: the bare name if `PATH` resolves to this binary in a
/// standard directory, and otherwise the full path.
pub(super) fn binary_command() -> String {
    let Ok(binary) = std::env::current_exe() else { return BINARY_NAME.to_owned() };

    let path = std::env::var_os("PATH").unwrap_or_default();
    let first_directory =
        std::env::split_paths(&path).find(|directory| directory.join(BINARY_NAME).exists());
    let is_installed = first_directory.is_some_and(|directory| {
        directory.join(BINARY_NAME) == binary
            && STANDARD_BIN_DIRECTORIES.iter().any(|usual| directory.ends_with(usual))
    });

    if is_installed { BINARY_NAME.to_owned() } else { quote(&binary.to_string_lossy()) }
}

/// Quotes `text` as one POSIX shell word, if necessary.
pub(super) fn quote(text: &str) -> String {
    let is_plain =
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:=@".contains(&byte));
    if is_plain && !text.is_empty() {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_text_as_that_text() {
        for text in
            ["", "team=t1", "GET /", "it's", "$HOME `id` \"x\" \\", "*", "~", "[::1]:1", "é"]
        {
            let script = format!("printf '<%s>' {}", quote(text));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("<{text}>"));
        }
    }
}
