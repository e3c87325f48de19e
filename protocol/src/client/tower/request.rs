//! Turns the head of a request into the arguments of its check.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::SocketAddr;

use http::request::Parts;

use super::Builder;
use super::builder::{BoxError, Named};
use crate::client::{CheckArgs, Description};
use crate::limits::{COST_MAX, VALUE_BYTES_MAX};
use crate::request::Form;

/// The attributes and costs of a request.
pub(super) struct Facts {
    attributes: Named<Vec<u8>>,
    costs: Named<u64>,
}

impl Facts {
    pub(super) fn of(request: &Parts, settings: &Builder) -> Result<Self, BoxError> {
        let mut attributes = (settings.attributes)(request)?;
        let own = [
            ("method", Some(request.method.as_str().to_ascii_uppercase())),
            ("path", Some(path(request).into())),
            ("ip", address(request).map(|address| address.ip().to_canonical().to_string())),
        ];
        for (name, value) in own {
            if !attributes.iter().any(|(given, _)| given == name) {
                attributes.extend(value.map(|value| (name.into(), value.into_bytes())));
            }
        }
        Ok(Self { attributes, costs: (settings.costs)(request)? })
    }

    /// Why the server would refuse these facts. It must not see them, because it closes the
    /// connection, which all requests share, after some values that are too long.
    pub(super) fn fault(&self, description: &Description) -> Option<String> {
        for slot in &description.slots {
            let Some((name, value)) = self.attributes.iter().rfind(|(name, _)| *name == slot.name)
            else {
                continue;
            };
            let bytes = if name == "path" { escaped_length(value) } else { value.len() };
            if bytes > VALUE_BYTES_MAX {
                return Some(format!("`{name}` may have {VALUE_BYTES_MAX} bytes, but has {bytes}"));
            }
        }
        description.meters.iter().find_map(|meter| {
            let (_, units) = self.costs.iter().rfind(|(name, _)| name == meter)?;
            (*units > COST_MAX).then(|| format!("`{meter}` may cost {COST_MAX}, but costs {units}"))
        })
    }

    pub(super) fn args(&self) -> CheckArgs {
        let args = CheckArgs::new().form(Form { numbers: false, rendered: true });
        let args = (self.attributes.iter().cloned())
            .fold(args.cost("requests", 1), |args, (name, value)| args.value(name, value));
        self.costs.iter().cloned().fold(args, |args, (meter, units)| args.cost(meter, units))
    }
}

fn path(request: &Parts) -> &str {
    #[cfg(feature = "axum")]
    if let Some(original) = request.extensions.get::<axum::extract::OriginalUri>() {
        return original.0.path();
    }
    request.uri.path()
}

fn address(request: &Parts) -> Option<SocketAddr> {
    #[cfg(feature = "axum")]
    if let Some(info) = request.extensions.get::<axum::extract::ConnectInfo<SocketAddr>>() {
        return Some(info.0);
    }
    request.extensions.get().copied()
}

/// The most bytes that a path has in normal form, where the server escapes unusual bytes.
fn escaped_length(path: &[u8]) -> usize {
    let is_escape = |at: usize| {
        path.get(at + 1..at + 3).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    let length = |(at, byte): (usize, &u8)| match byte {
        b'%' if is_escape(at) => 1,
        _ if byte.is_ascii_alphanumeric() || b"/-._~!$&'()*+,=:@".contains(byte) => 1,
        _ => 3,
    };
    usize::from(!path.starts_with(b"/")) + path.iter().enumerate().map(length).sum::<usize>()
}
