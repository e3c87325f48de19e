//! The value of `--admin`: one or more nodes, each as `HOST:PORT` or a URL.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::tls::issue::is_valid_host;

/// The value of `selected` until a node is chosen.
const UNSELECTED: usize = usize::MAX;

/// The listed nodes, and the one that a command uses. Displays as that node's address.
#[derive(Clone, Debug)]
pub(in crate::cli) struct AdminAddresses {
    /// Never empty.
    all: Vec<AdminAddress>,
    selected: Arc<AtomicUsize>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AdminAddress {
    pub(super) host_and_port: String,
    /// `http` or `https`, if the address was given as a URL.
    pub(super) scheme: Option<&'static str>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "write HOST:PORT or a URL without a path, such as 127.0.0.1:7442, [::1]:7442 or \
     https://limits.internal:7442, and separate several nodes with commas"
)]
pub(in crate::cli) struct InvalidAddress;

impl AdminAddresses {
    pub(in crate::cli) fn single(host_and_port: String) -> Self {
        Self::new(vec![AdminAddress { host_and_port, scheme: None }])
    }

    fn new(all: Vec<AdminAddress>) -> Self {
        Self { all, selected: Arc::new(UNSELECTED.into()) }
    }

    pub(in crate::cli) fn has_several(&self) -> bool {
        self.all.len() > 1
    }

    pub(super) fn all(&self) -> &[AdminAddress] {
        &self.all
    }

    pub(super) fn needs_selection(&self) -> bool {
        self.has_several() && self.selected.load(Ordering::Relaxed) == UNSELECTED
    }

    pub(super) fn select(&self, index: usize) {
        self.selected.store(index, Ordering::Relaxed);
    }

    /// Makes the next request choose a node again.
    pub(in crate::cli) fn deselect(&self) {
        self.select(UNSELECTED);
    }

    /// Returns the selected node, or the first one until a node is chosen.
    pub(super) fn current(&self) -> &AdminAddress {
        self.all.get(self.selected.load(Ordering::Relaxed)).unwrap_or(&self.all[0])
    }
}

impl fmt::Display for AdminAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.current().host_and_port)
    }
}

impl FromStr for AdminAddresses {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let all = text.split(',').map(|entry| parse_entry(entry.trim()));
        all.collect::<Option<_>>().map(Self::new).ok_or(InvalidAddress)
    }
}

fn parse_entry(text: &str) -> Option<AdminAddress> {
    let Some((scheme, rest)) = text.split_once("://") else {
        return Some(AdminAddress { host_and_port: parse_host_and_port(text)?, scheme: None });
    };
    let mut schemes = [("http", 80), ("https", 443)].into_iter();
    let (scheme, default_port) = schemes.find(|(known, _)| scheme.eq_ignore_ascii_case(known))?;

    // A URL that is copied from the console has a fragment.
    let authority = rest.split('#').next()?.trim_end_matches('/');
    let host_and_port = parse_host_and_port(authority)
        .or_else(|| parse_host_and_port(&format!("{authority}:{default_port}")))?;
    Some(AdminAddress { host_and_port, scheme: Some(scheme) })
}

fn parse_host_and_port(text: &str) -> Option<String> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(address.to_string());
    }
    let (host, port) = text.split_once(':')?;
    let port = port.parse::<u16>().ok().filter(|_| is_valid_host(host))?;
    Some(format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<Vec<String>> {
        let addresses = text.parse::<AdminAddresses>().ok()?;
        Some(addresses.all.into_iter().map(|address| address.host_and_port).collect())
    }

    #[test]
    fn an_address_is_a_host_and_a_port_or_a_url_without_a_path() {
        for right in ["127.0.0.1:1", "[::1]:7442", "localhost:7442", "a-0.b.svc:7442"] {
            assert_eq!(parse(right).unwrap(), [right]);
            assert_eq!(parse(&format!("http://{right}/#limits")).unwrap(), [right]);
        }
        assert_eq!(parse("a:1, HTTPS://b,http://[::1]/").unwrap(), ["a:1", "b:443", "[::1]:80"]);

        for wrong in ["", "a", "a:", ":1", "::1:7442", "a:65536", "u@a:1", "a/b:1", "a b:1", "a:1,"]
        {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
        for wrong in ["ftp://a:1", "http://", "http://a:1/v1", "http://u:p@a:1", "http://a:b"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
