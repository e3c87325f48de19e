//! Tests that migrating a connection between worker threads loses no request and no tied permit.

use super::*;
use crate::listener::tests::{TRANSPORTS, replies_while_moving};

#[tokio::test]
async fn a_move_loses_no_request_and_no_tied_permit() {
    let level = InlineQuota::Level { units: 700 };
    let mut requests = vec![hello()];
    let mut expected = Vec::new();
    for count in 1..=1500 {
        let [mut tied, mut plain] = [Vec::new(), Vec::new()];
        inline_check(CONCURRENT, true, 2 * count, &mut tied);
        inline_check(level, false, 2 * count + 1, &mut plain);
        requests.extend([tied, plain]);
        expected.extend([Ok(count <= 9), Ok(count <= 700)]);
    }

    for transport in TRANSPORTS {
        for is_clustered in [false, true] {
            let service = service();
            let _log = is_clustered.then(|| Log::decides_for(&service));
            let send = async || {
                let service = Arc::clone(&service);
                let replies =
                    replies_while_moving(Protocol::Binary, transport, service, &requests).await;
                let (_, hello_bytes) = next_frame(&replies, ANSWER_BYTES_MAX).unwrap().unwrap();
                allowed_or_code(&replies[hello_bytes..])
            };
            assert!(send().await == expected, "{transport:?} {is_clustered}");

            // The end of the connection has released the permits.
            assert_eq!(send().await.iter().filter(|it| **it == Ok(true)).count(), 9);
        }
    }
}
