//! Local answers: a node that gets no exact decision decides by itself.

mod figures;

pub use figures::{LocalFigures, Uncharged};
