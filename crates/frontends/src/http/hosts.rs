//! Checks `Host` and `Origin`, to protect against DNS rebinding and cross-site requests.
//!
//! A web page can make a browser send requests to any server that the browser can reach. If the
//! page points its own domain name at that server (DNS rebinding), it can even read the responses.
//! However, the browser still sends the page's name in `Host`, and also in `Origin` if the request
//! may change state.

use std::net::Ipv4Addr;

use hyper::Version;

use super::headers::{Headers, ascii_str};
use super::json::excerpt;
use super::request::Head;
use super::response::HttpError;

const NAMES_MAX: usize = 256;

/// Domain suffixes that cannot be registered on the internet. Containers and clusters use them.
const PRIVATE_SUFFIXES: [&str; 3] = [".localhost", ".internal", ".cluster.local"];

/// An error in the `allowed-hosts` setting.
#[derive(Debug, thiserror::Error)]
pub enum HostsError {
    #[error("allowed-hosts must have at most {NAMES_MAX} names, but has {0}")]
    TooMany(usize),
    /// The entry is empty, or contains a character that is invalid in a host name.
    #[error(
        "allowed-hosts must have names without scheme and port, such as toll.example.com, but has \
         `{0}`"
    )]
    InvalidName(String),
}

/// The host names by which clients may address a server.
///
/// IP addresses are always allowed, as are names that no public web page can have: those without a
/// dot, and those with a `PRIVATE_SUFFIXES` suffix.
#[derive(Clone, Debug, Default)]
pub struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    /// Parses the additional names that the operator allows.
    ///
    /// # Errors
    ///
    /// Fails if the list is too long, or at the first entry that is not a host name.
    pub fn parse(names: &[String]) -> Result<Self, HostsError> {
        if names.len() > NAMES_MAX {
            return Err(HostsError::TooMany(names.len()));
        }
        match names.iter().find(|name| !is_host_name(name)) {
            None => Ok(Self(names.to_vec())),
            Some(invalid) => Err(HostsError::InvalidName(invalid.clone())),
        }
    }

    /// Rejects a request that a web page may have sent. `host` is the result of [`request_host`].
    pub(super) fn check(&self, host: Option<&[u8]>, headers: &Headers) -> Result<(), HttpError> {
        // Browsers always send a host.
        let Some(host) = host else { return Ok(()) };
        let host = &*String::from_utf8_lossy(host);
        if !self.is_allowed(host) {
            let found = excerpt(host);
            let name = excerpt(strip_port(host));
            return Err(HttpError::forbidden(format!(
                "the host `{found}` is not allowed, because the request may come from a web page \
                 (DNS rebinding): if the host is a name of this server, start the daemon with \
                 --allowed-hosts {name}"
            )));
        }

        let Some(origin) = headers.get("origin") else { return Ok(()) };
        let origin = ascii_str(origin).unwrap_or("?");
        let page = origin.split_once("://").map_or("", |(_, page)| page);
        if page.eq_ignore_ascii_case(host) || self.is_listed(page) {
            return Ok(());
        }
        Err(HttpError::forbidden(format!(
            "the origin `{}` is not allowed: if you trust that web page, start the daemon with its \
             host name in --allowed-hosts",
            excerpt(origin)
        )))
    }

    fn is_allowed(&self, host: &str) -> bool {
        let name = strip_port(host);
        let is_ipv6 = host.starts_with('[');
        is_ipv6
            || !name.contains('.')
            || PRIVATE_SUFFIXES.iter().any(|suffix| has_suffix(name, suffix))
            || name.parse::<Ipv4Addr>().is_ok()
            || self.is_listed(host)
    }

    fn is_listed(&self, host: &str) -> bool {
        self.0.iter().any(|name| name.eq_ignore_ascii_case(strip_port(host)))
    }
}

fn is_host_name(name: &str) -> bool {
    !name.is_empty()
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

fn has_suffix(name: &str, suffix: &str) -> bool {
    let start = name.len().saturating_sub(suffix.len());
    name.as_bytes()[start..].eq_ignore_ascii_case(suffix.as_bytes())
}

/// Returns the request's host, which may include a port.
///
/// HTTP/1.1 requires exactly one `Host` header. With two, a proxy could validate one while the
/// server uses the other.
pub(super) fn request_host(head: &Head) -> Result<Option<&[u8]>, HttpError> {
    let mut lines = head.headers.get_all("host");
    let found = match (lines.next(), lines.next()) {
        (None, _) if head.version == Version::HTTP_11 => "none",
        (Some(_), Some(_)) => "several",
        (Some(line), None) if !line.is_ascii() => "an unreadable one",
        (line, _) => {
            let authority = head.uri.authority().map(|authority| authority.as_str().as_bytes());
            return Ok(authority.or(line));
        }
    };
    let message = format!("the request must have one header `host`, but has {found}");
    Err(HttpError::bad_request("BAD_REQUEST", message))
}

/// Removes the port, and the trailing dot of a fully qualified name.
fn strip_port(host: &str) -> &str {
    let name = host.split(':').next().unwrap_or_default();
    name.strip_suffix('.').unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    /// The status for a request with these headers.
    fn status(hosts: &AllowedHosts, headers: &[(&str, &str)]) -> u16 {
        let request =
            headers.iter().fold(Request::post("/v1/overrides"), |request, (name, value)| {
                request.header(*name, *value)
            });
        let head = Box::<Head>::from(request.body(()).unwrap().into_parts().0);
        let checked = request_host(&head).and_then(|host| hosts.check(host, &head.headers));
        checked.map_or_else(|error| error.status.as_u16(), |()| 200)
    }

    #[test]
    fn a_host_that_may_be_the_name_of_a_web_page_is_refused() {
        let hosts = AllowedHosts::parse(&["Toll.example.com".to_owned()]).unwrap();
        for host in [
            "127.0.0.1:7442",
            "10.0.0.5",
            "[::1]:7442",
            "localhost:7442",
            "LOCALHOST.",
            "tollkeeper",
            "tollkeeper.gateways.svc.cluster.local:7443",
            "host.docker.internal",
            "toll.example.com:7443",
            "toll.EXAMPLE.com.",
        ] {
            assert_eq!(status(&hosts, &[("host", host)]), 200, "{host}");
        }
        for host in [
            "evil.example:7442",
            "evil.example.",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "x.toll.example.com",
            "example.com",
            "1.2.3.4.5",
        ] {
            assert_eq!(status(&hosts, &[("host", host)]), 403, "{host}");
        }
        assert_eq!(status(&hosts, &[]), 400);
        assert_eq!(status(&hosts, &[("host", "localhost"), ("host", "localhost")]), 400);
    }

    #[test]
    fn only_pages_of_the_server_itself_may_send_requests() {
        let hosts = AllowedHosts::parse(&["toll.example.com".to_owned()]).unwrap();
        let from = |origin| status(&hosts, &[("host", "127.0.0.1:7442"), ("origin", origin)]);
        assert_eq!(from("http://127.0.0.1:7442"), 200);
        assert_eq!(from("https://toll.example.com"), 200);
        for origin in ["http://127.0.0.1:8000", "https://evil.example", "null", "", "http://"] {
            assert_eq!(from(origin), 403, "{origin}");
        }
    }

    #[test]
    fn a_setting_must_be_a_name() {
        for invalid in ["", "http://toll.example.com", "toll.example.com:7443", "*.example.com"] {
            let error = AllowedHosts::parse(&[invalid.to_owned()]).unwrap_err().to_string();
            assert!(error.contains(&format!("`{invalid}`")), "{error}");
        }
    }
}
