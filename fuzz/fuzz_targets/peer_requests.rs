//! See `peer_requests` in the module `fuzzing` of `src/lib.rs`.
#![no_main]
libfuzzer_sys::fuzz_target!(|input: &[u8]| tollkeeper::fuzzing::peer_requests(input));
