//! Logging macros that wrap those of `tracing`, and give all events a target below `tollkeeper`.
//!
//! Operators filter by target in `TOLLKEEPER_LOG`, and `tollkeeper=debug` must select every crate.
//! So the module `tollkeeper_node::reload` logs as `tollkeeper::node::reload`.

#[doc(hidden)]
pub use tracing;
pub use tracing::field::display;

pub use crate::{log_debug as debug, log_error as error, log_info as info, log_warn as warn};

/// Logs a detail that is needed only for troubleshooting.
#[macro_export]
macro_rules! log_debug {
    ($($event:tt)*) => { $crate::log_event!(DEBUG, $($event)*) };
}

/// Logs an event in normal operation.
#[macro_export]
macro_rules! log_info {
    ($($event:tt)*) => { $crate::log_event!(INFO, $($event)*) };
}

/// Logs a condition that an operator should investigate.
#[macro_export]
macro_rules! log_warn {
    ($($event:tt)*) => { $crate::log_event!(WARN, $($event)*) };
}

/// Logs a failure.
#[macro_export]
macro_rules! log_error {
    ($($event:tt)*) => { $crate::log_event!(ERROR, $($event)*) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_event {
    ($level:ident, $($event:tt)*) => {
        $crate::logging::tracing::event!(
            target: $crate::log_target!(),
            $crate::logging::tracing::Level::$level,
            $($event)*
        )
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_target {
    () => {{
        const BYTES: [u8; module_path!().len() + 1] =
            $crate::logging::target_for_module(module_path!());
        const TARGET: &str = match ::core::str::from_utf8(&BYTES) {
            Ok(target) => target,
            Err(_) => panic!("the path of a module is text"),
        };
        TARGET
    }};
}

/// Replaces the `tollkeeper_` prefix of `module` with `tollkeeper::`, at compile time. `BYTES` must
/// be `module.len() + 1`.
#[doc(hidden)]
pub const fn target_for_module<const BYTES: usize>(module: &str) -> [u8; BYTES] {
    let (program, rest) = module.as_bytes().split_at("tollkeeper".len());
    let [b'_', rest @ ..] = rest else { panic!("only our crates log in this way") };

    let mut target = [b':'; BYTES];
    target.split_at_mut(program.len()).0.copy_from_slice(program);
    target.split_at_mut(BYTES - rest.len()).1.copy_from_slice(rest);
    target
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_target_names_the_crate_as_a_module_of_the_program() {
        assert_eq!(log_target!(), "tollkeeper::platform::logging::tests");
        assert_eq!(&super::target_for_module("tollkeeper_node"), b"tollkeeper::node");
    }
}
