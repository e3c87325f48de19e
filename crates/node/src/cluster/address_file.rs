//! Persists the peers' last known IP addresses, so that a restarted node can reach its peers while
//! DNS is down.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use tollkeeper_cluster::peer::AddressBook;
use tollkeeper_platform::logging;

const FILE_NAME: &str = "addresses";

const BYTES_MAX: u64 = 64 << 10;

/// Loads the address book, which saves later updates to the same file. A missing or unreadable file
/// gives an empty book.
pub(super) fn open(data: &Path) -> AddressBook {
    let path = data.join(FILE_NAME);
    let text = File::open(&path).and_then(|file| io::read_to_string(file.take(BYTES_MAX)));
    let text = text.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            logging::warn!(
                %error,
                "cannot read the file `{FILE_NAME}`; resolving peers through DNS"
            );
        }
        String::new()
    });
    AddressBook::new(&text, move |text| crate::small_file::replace(&path, text.as_bytes()))
}
