//! Extracts a check's attributes and costs from an HTTP request.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use http::request::Parts;

use super::Builder;
use super::builder::{BoxError, NamedValues};
use super::parts::RequestParts;
use crate::client::{CheckArgs, Description};
use crate::limits::COST_MAX;
use crate::request::Form;

pub(super) struct CheckInputs {
    attributes: NamedValues<Vec<u8>>,
    costs: NamedValues<u64>,
    parts: Arc<RequestParts>,
    /// The peer's address, if it is used as the `ip` attribute.
    pub(super) counted_peer: Option<IpAddr>,
}

impl CheckInputs {
    pub(super) fn extract(request: &Parts, settings: &Builder) -> Result<Self, BoxError> {
        let mut attributes = (settings.attributes)(request)?;
        let peer = peer_address(request).map(|address| address.ip().to_canonical());
        let counted_peer = peer.filter(|_| attributes.iter().all(|(name, _)| name != "ip"));

        let built_in = [
            ("method", Some(request.method.as_str().to_ascii_uppercase())),
            ("path", Some(escape_segments(path(request)))),
            ("ip", peer.map(|peer| peer.to_string())),
        ];
        for (name, value) in built_in {
            if !attributes.iter().any(|(existing, _)| existing == name) {
                attributes.extend(value.map(|value| (name.into(), value.into_bytes())));
            }
        }

        let costs = (settings.costs)(request)?;
        Ok(Self {
            attributes,
            costs,
            parts: Arc::new(RequestParts::from_head(request)),
            counted_peer,
        })
    }

    /// Returns whether the attributes and costs are the same, in any order.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        fn same_elements<T: PartialEq>(one: &[T], other: &[T]) -> bool {
            one.len() == other.len() && one.iter().all(|entry| other.contains(entry))
        }
        same_elements(&self.attributes, &other.attributes)
            && same_elements(&self.costs, &other.costs)
    }

    /// Returns the reason to reject the request with status 400, if any.
    ///
    /// Oversized values must not reach the server, because some of them make it close the
    /// connection that all requests share.
    pub(super) fn validation_error(
        &self,
        description: &Description,
        hides_limit: bool,
    ) -> Option<String> {
        for slot in &description.slots {
            let Some((name, value)) = self.attributes.iter().rfind(|(name, _)| *name == slot.name)
            else {
                continue;
            };
            if name == "path" && hides_limit {
                return Some("a segment `.` or `..` of the path may hide a limit".into());
            }

            let bytes = value.len();
            let max_bytes = slot.bytes_max();
            if bytes > max_bytes {
                return Some(format!("`{name}` may have {max_bytes} bytes, but has {bytes}"));
            }
        }

        description.meters.iter().find_map(|meter| {
            let (_, units) = self.costs.iter().rfind(|(name, _)| name == meter)?;
            (*units > COST_MAX).then(|| format!("`{meter}` may cost {COST_MAX}, but costs {units}"))
        })
    }

    pub(super) fn to_args(&self) -> CheckArgs {
        let mut args = CheckArgs::new().form(Form::RENDERED).cost("requests", 1);
        args.fallback = Some(self.parts.clone());

        for (name, value) in &self.attributes {
            args = args.value(name.clone(), value.clone());
        }
        for (meter, units) in &self.costs {
            args = args.cost(meter.clone(), *units);
        }
        args
    }

    /// Returns a path that the server reads the way a router might, or `None` if the path has no
    /// `.` or `..` segment.
    ///
    /// The server resolves such segments, but a router may treat them as parameters. For example,
    /// `/users/../posts` becomes `/users/.../posts`.
    pub(super) fn escape_dot_segments(&self) -> Option<String> {
        let (_, path) = self.attributes.iter().rfind(|(name, _)| name == "path")?;
        let path = String::from_utf8_lossy(path);
        let is_dot_segment = |segment: &str| matches!(count_dots(segment), Some(1 | 2));
        let segments = path.split('/').map(|each| if is_dot_segment(each) { "..." } else { each });
        path.split('/').any(is_dot_segment).then(|| segments.collect::<Vec<_>>().join("/"))
    }
}

fn path(request: &Parts) -> &str {
    #[cfg(feature = "axum")]
    if let Some(original) = request.extensions.get::<axum::extract::OriginalUri>() {
        return original.0.path();
    }
    request.uri.path()
}

fn peer_address(request: &Parts) -> Option<SocketAddr> {
    #[cfg(feature = "axum")]
    if let Some(info) = request.extensions.get::<axum::extract::ConnectInfo<SocketAddr>>() {
        return Some(info.0);
    }
    request.extensions.get().copied()
}

/// Returns the number of literal or percent-encoded dots, or `None` if `text` contains anything
/// else.
fn count_dots(mut text: &str) -> Option<usize> {
    let mut count = 0;
    while !text.is_empty() {
        text = [".", "%2e", "%2E"].iter().find_map(|dot| text.strip_prefix(dot))?;
        count += 1;
    }
    Some(count)
}

/// Escapes characters that a router treats as literal text, but that would make the server split or
/// remove a segment.
fn escape_segments(path: &str) -> String {
    if !path.contains(['\\', ';']) {
        return path.into();
    }
    let escape = |segment: &str| match segment.split_once(';') {
        Some((before, _)) if count_dots(before).is_some() => segment.replacen(';', "%3B", 1),
        _ => segment.into(),
    };
    path.replace('\\', "%5C").split('/').map(escape).collect::<Vec<_>>().join("/")
}
