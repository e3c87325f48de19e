//! Describes how this binary was built.

/// True for the development and test profiles, the only ones with debug assertions.
const IS_UNOPTIMIZED: bool = cfg!(debug_assertions);

/// One word for the kind of build, used as a metric label.
///
/// `deploy/build-profiled` sets the variable to the same value in both of its builds, so that they
/// compile identical code.
pub const KIND: &str = match option_env!("TOLLKEEPER_BUILD") {
    Some(kind) => kind,
    None if IS_UNOPTIMIZED => "unoptimized",
    None => "plain",
};

/// A description of the build, for users who may judge the binary by its speed.
pub const DESCRIPTION: &str = match IS_UNOPTIMIZED {
    true => "unoptimized build (`cargo install --locked --path .` makes the fast one)",
    false => "optimized build",
};
