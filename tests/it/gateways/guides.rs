//! Extracts gateway configurations from the guides, so that tests run the documented text.

use super::front::Files;
use super::{Gateway, NGINX, ROOT};

/// The whole `nginx.conf` of the guide to forward-auth. It speaks no TLS.
pub(super) const GUIDE_NGINX: Gateway = Gateway { prepare: take_config_of_guide, ..NGINX };

/// The only block of code in a guide that has `text`.
pub(super) fn block(guide: &str, text: &str) -> String {
    let page = std::fs::read_to_string(format!("{ROOT}/docs/guides/{guide}.md")).unwrap();
    let blocks = page.split("```").skip(1).step_by(2);
    let found: Vec<&str> = blocks.filter(|block| block.contains(text)).collect();
    assert_eq!(found.len(), 1, "blocks with `{text}` in {guide}");

    let (_language, code) = found[0].split_once('\n').unwrap();
    // In a list item, each line has the indentation of the closing fence.
    let (code, indent) = code.rsplit_once('\n').unwrap();
    code.lines().flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"]).collect()
}

/// Gives it the ports and the API of the examples. The tests have their own application and paths.
fn take_config_of_guide(files: &mut Files) {
    let config = block("forward-auth", "file=nginx.conf");
    let is_kept = |line: &&str| !line.contains("_temp_path") && !line.contains("return 200");
    let config: String = config.split_inclusive('\n').filter(is_kept).collect();

    let config = config.replace("7480", "8080").replace("7481", "9000").replace("shop", "media");
    files.clear();
    files.insert("nginx.conf".to_owned(), config);
}
