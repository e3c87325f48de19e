//! A macro that lets each setting be declared once.

/// Generates `RawSettings`, which clap and serde fill in, and `Settings`, which merges two
/// `RawSettings`. See `settings.rs` for the syntax.
macro_rules! settings {
    ($(
        $(#[doc = $help:tt])+
        #[arg($($arg:tt)+)]
        $(#[serde($($serde:tt)+)])?
        $visibility:vis $name:ident: $outer:ident $(<$inner:ty>)? $(= $default:expr)?,
    )+) => {
        /// Settings as written. A missing setting is `None`, or `false` for a switch.
        #[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args, serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct RawSettings {
            $(
                $(#[doc = $help])+
                #[arg($($arg)+)]
                $(#[serde($($serde)+)])?
                pub $name: $outer $(<$inner>)?,
            )+
        }

        /// The settings from all sources, with defaults applied but not yet validated.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct Settings {
            $(
                $(#[doc = $help])+
                $visibility $name: settings!(@type $outer $(<$inner>)? $(= $default)?),
            )+
        }

        impl Settings {
            // Takes each setting from `flags`, or else from `file`, or else uses its default.
            pub(super) fn merge(flags: RawSettings, file: RawSettings) -> Self {
                Self {
                    $($name: settings!(@merge flags.$name, file.$name, $outer $(= $default)?),)+
                }
            }
        }
    };

    // The type of a field of `Settings`.
    (@type Option<$inner:ty> = $default:expr) => { $inner };
    (@type Option<$inner:ty>) => { Option<$inner> };
    (@type bool) => { bool };

    // The value of a field of `Settings`.
    (@merge $flag:expr, $file:expr, Option = $default:expr) => {
        $flag.or($file).unwrap_or($default)
    };
    (@merge $flag:expr, $file:expr, Option) => { $flag.or($file) };
    (@merge $flag:expr, $file:expr, bool) => { $flag || $file };
}

pub(super) use settings;
