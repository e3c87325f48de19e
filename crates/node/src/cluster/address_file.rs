//! The file `addresses` in the data directory. With it, a node finds its peers even if it starts
//! while DNS is down.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use tollkeeper_cluster::peer::AddressBook;
use tollkeeper_platform::logging;

/// The name of the file.
const FILE_NAME: &str = "addresses";

/// At most this many bytes of the file are read.
const BYTES_MAX: u64 = 64 << 10;

/// Returns a book with the addresses in the file, which saves its changes there.
pub(super) fn open(data: &Path) -> AddressBook {
    let path = data.join(FILE_NAME);
    let text = File::open(&path).and_then(|file| io::read_to_string(file.take(BYTES_MAX)));
    let text = text.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            logging::warn!(%error, "cannot read the file `{FILE_NAME}`, so peers are found by DNS");
        }
        String::new()
    });
    AddressBook::new(&text, move |text| crate::small_file::replace(&path, text.as_bytes()))
}
