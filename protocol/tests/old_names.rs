//! Checks that code which uses the names of the first release still compiles without warnings.

#![deny(warnings)]

use tollkeeper_protocol::permit::PermitIdError;
use tollkeeper_protocol::response::{Prepared, Witness, encode_prepare_answer, encode_prepared};
use tollkeeper_protocol::status::Actor;
use tollkeeper_protocol::{Code, Envelope, PermitId};

#[test]
fn old_types_work_in_literals_and_patterns() {
    let Err(PermitIdError { bytes, digits }) = "0x1".parse::<PermitId>() else { panic!() };
    assert_eq!((bytes, digits), (3, 2));

    let Witness { policy_version, log_index, position, cluster_nanos } =
        Witness { log_index: 7, ..Witness::default() };
    assert_eq!((policy_version, log_index, position, cluster_nanos), (0, 7, 0, 0));

    assert!(Prepared::decode_body(&[]).map(|Prepared { handle, .. }| handle).is_err());
}

#[test]
fn the_old_encoder_writes_the_same_bytes() {
    let (mut old, mut new) = (Vec::new(), Vec::new());
    encode_prepared(b"body", Envelope::Call(1), &mut old).unwrap();
    encode_prepare_answer(b"body", Envelope::Call(1), &mut new).unwrap();
    assert_eq!(old, new);
}

#[test]
fn a_match_with_the_old_actor_is_exhaustive() {
    let is_internal = |code: Code| match code.actor() {
        Actor::Caller | Actor::Operator => false,
        Actor::Us => true,
    };
    assert_eq!([Code::BadFrame, Code::Internal].map(is_internal), [false, true]);
}

/// It is enough that this compiles. `client.rs` checks which costs are sent.
#[cfg(feature = "client")]
#[expect(dead_code)]
mod client {
    use tollkeeper_protocol::client::{CheckArgs, Client, ClientError, Handle, SetDone};

    async fn reset(client: &Client, handle: &Handle) -> Result<u32, ClientError> {
        let args = CheckArgs::new().costs([1, 2]).costs(vec![3]);
        let SetDone { counters, .. } = client.set(handle, &args, None, 0, None).await?;
        Ok(counters)
    }
}
