//! The fuzz target for the requests that nodes send each other on behalf of operators, and for the
//! responses.
//!
//! The service crate defines these messages and the cluster crate encodes them. Neither crate
//! depends on the other, so the cluster's `peers` target cannot cover them.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tollkeeper_cluster::wire::{decode_host_message, encode_host_message};
use tollkeeper_service::observe::activity::{
    NodeDetails, PeerRequest, PeerResponse, RecentDecisions,
};

/// Decodes `input` as both a request and a response. Any message that decodes must survive a round
/// trip.
pub(crate) fn peer_requests(input: &[u8]) {
    round_trip::<PeerRequest>(input);
    if let Some(PeerResponse::Details(details)) = round_trip(input) {
        aggregate(&details);
    }
}

/// Decodes a message and checks that its encoding is stable. The first encoding may differ from
/// `input`, because decoding sorts maps and removes duplicate keys.
fn round_trip<T: Serialize + DeserializeOwned>(input: &[u8]) -> Option<T> {
    let message: T = decode_host_message(input)?;
    let encoded = encode_host_message(&message).expect("a decoded message encodes");
    let again: T = decode_host_message(&encoded).expect("an encoded message decodes");
    assert_eq!(encode_host_message(&again), Some(encoded));
    Some(message)
}

/// Merges the details of two nodes as the admin API does. Arbitrary values must not cause a panic.
fn aggregate(details: &NodeDetails) {
    details.profile.percent_full();
    let mut all = RecentDecisions::default();
    all.merge(&details.answers);
    all.merge(&details.answers);
    let [median, p99] = [50, 99].map(|percent| all.percentile(percent).map(|range| range.over_ns));
    assert!(median <= p99, "the median exceeds the 99th percentile: {all:?}");
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tollkeeper_engine::fuzzing::corpus;

    use super::*;

    /// Returns the variants of `T` that no input of the corpus decodes to. An encoded message
    /// starts with the index of its variant, and every variant accepts zeros as its fields.
    fn missing_variants<T: DeserializeOwned>() -> BTreeSet<u8> {
        let decodes = |bytes: &[u8]| decode_host_message::<T>(bytes).is_some();
        let is_known = |variant: &u8| {
            let mut bytes = [0; 256];
            bytes[0] = *variant;
            (1..=bytes.len()).any(|length| decodes(&bytes[..length]))
        };
        let mut missing: BTreeSet<u8> = (0..32).filter(is_known).collect();
        assert!(!missing.is_empty(), "the probe finds no variant");
        for (_, input) in corpus("peer_requests").iter().filter(|(_, input)| decodes(input)) {
            missing.remove(&input[0]);
        }
        missing
    }

    #[test]
    fn the_corpus_has_every_peer_request_and_response() {
        assert_eq!(missing_variants::<PeerRequest>(), BTreeSet::new(), "requests without a seed");
        assert_eq!(missing_variants::<PeerResponse>(), BTreeSet::new(), "responses without a seed");
    }
}
