//! Runs loads in simulated time, against servers that are slow or stall.

use std::ops::Range;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{sleep, sleep_until};

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// A check is one byte, the number of its call. The server sends it back.
struct OneByte;

impl LoadProtocol for OneByte {
    fn push_check(&mut self, call: u64, _: [u8; KEY_DIGITS], out: &mut Vec<u8>) {
        out.push(call as u8);
    }

    fn next_response(
        &mut self,
        input: &[u8],
        _: &mut Vec<u8>,
    ) -> io::Result<Option<(LoadResponse, usize)>> {
        Ok(input.first().map(|&call| (LoadResponse::Allowed(call.into()), 1)))
    }
}

/// Takes `millis` for each check of a connection, and answers none during the seconds of `stall`.
async fn serve(mut stream: DuplexStream, millis: u32, stall: Range<u64>) {
    let began_at = Instant::now();
    while let Ok(call) = stream.read_u8().await {
        if stall.contains(&began_at.elapsed().as_secs()) {
            sleep_until(began_at + Duration::from_secs(stall.end)).await;
        }
        sleep(millis * MILLISECOND).await;
        let _ = stream.write_u8(call).await;
    }
}

fn plan(rate: u64, stop_condition: StopCondition) -> LoadPlan {
    LoadPlan {
        servers: Vec::new(),
        tls: None,
        token: None,
        connections: 1,
        in_flight: 1,
        key_count: 1,
        is_zipf: false,
        uses_reservations: false,
        is_like_client: false,
        deadline: None,
        rate: NonZeroU64::new(rate),
        stop_condition,
        target: None,
    }
}

fn seconds(seconds: u64) -> StopCondition {
    StopCondition::Elapsed(Duration::from_secs(seconds))
}

/// Runs a load with one connection to each of these servers. See [`serve`].
fn simulate(load: &LoadPlan, servers: &[(u32, Range<u64>)]) -> io::Result<LoadReport> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let connections = servers.iter().map(|(millis, stall)| {
            let (client_side, server_side) = duplex(1024);
            tokio::spawn(serve(server_side, *millis, stall.clone()));
            LoadConnection::new(client_side, OneByte, load, 0)
        });
        let sleep = async |span| {
            sleep(span).await;
            Ok(())
        };
        drive(load, &Arc::default(), connections.collect(), sleep).await
    })
}

fn millis_at(report: &LoadReport, share: f64) -> u64 {
    (report.latency_quantile(share) as f64 / 1e6).round() as u64
}

#[test]
fn the_rate_is_that_of_all_connections_together() {
    for connections in [1, 7, 600] {
        let report = simulate(&plan(100, seconds(5)), &vec![(2, 0..0); connections]).unwrap();
        assert_eq!((report.allowed, report.unsent, report.has_missed_rate), (500, 0, false));
        assert_eq!((report.elapsed, millis_at(&report, 1.0)), (5002 * MILLISECOND, 2));
    }
}

#[test]
fn all_checks_that_are_due_during_a_stall_show_it() {
    for in_flight in [1, 16, 256] {
        let load = LoadPlan { in_flight, ..plan(100, seconds(10)) };
        let report = simulate(&load, &[(0, 2..3)]).unwrap();
        assert_eq!((report.allowed, report.has_missed_rate), (1000, false));
        // A tenth of the checks were due in that second, and each waited until its end.
        assert_eq!([0.8995, 0.9495, 1.0].map(|share| millis_at(&report, share)), [0, 500, 1000]);
    }
}

#[test]
fn a_closed_loop_shows_a_stall_only_in_the_checks_in_flight() {
    let report = simulate(&plan(0, seconds(10)), &[(10, 2..3)]).unwrap();
    assert_eq!((report.allowed, report.unsent, report.has_missed_rate), (900, 0, false));
    assert_eq!([0.998, 1.0].map(|share| millis_at(&report, share)), [10, 1010]);
}

#[test]
fn a_check_goes_to_a_connection_that_has_capacity() {
    let report = simulate(&plan(100, seconds(5)), &[(1, 1..4), (1, 0..0)]).unwrap();
    assert_eq!((report.allowed, millis_at(&report, 0.997)), (500, 1));
}

#[test]
fn checks_that_are_never_sent_count_with_their_wait() {
    // From 10 ms on, one check is sent every 100 ms. The last goes at 4.91 s.
    let report = simulate(&plan(100, seconds(4)), &[(100, 0..0)]).unwrap();
    assert_eq!((report.allowed, report.unsent, report.has_missed_rate), (50, 350, true));
    assert_eq!(report.latency.len(), 400);
    assert!(millis_at(&report, 0.5) > 2500, "{}", millis_at(&report, 0.5));
}

#[test]
fn a_number_of_checks_is_sent_however_late() {
    let report = simulate(&plan(100, StopCondition::Requests(400)), &[(100, 0..0)]).unwrap();
    assert_eq!((report.allowed, report.unsent, report.has_missed_rate), (400, 0, true));
    assert_eq!(report.elapsed, 40_010 * MILLISECOND);
}

#[test]
fn a_server_that_stops_answering_ends_the_load_with_an_error() {
    for stop_condition in [seconds(3), StopCondition::Requests(300)] {
        let error = simulate(&plan(100, stop_condition), &[(0, 1..3600)]).unwrap_err();
        assert_eq!(error.to_string(), "no response for 10s; 100 checks were sent, and 99 answered");
    }
}

/// Regression: a closed loop waited for ever.
#[test]
fn a_closed_loop_ends_with_an_error_if_any_server_stops_answering() {
    for stop_condition in [seconds(3), StopCondition::Requests(300)] {
        for servers in [&[(10, 1..3600)][..], &[(10, 1..3600), (10, 0..0)]] {
            let error = simulate(&plan(0, stop_condition), servers).unwrap_err().to_string();
            assert!(error.starts_with("no response for 10s; "), "{error}");
        }
    }
}

#[test]
fn a_timed_closed_loop_measures_a_long_stall() {
    let report = simulate(&plan(0, seconds(60)), &[(100, 2..50)]).unwrap();
    assert_eq!((report.allowed, millis_at(&report, 1.0) / 1000), (120, 48));
}

#[test]
fn a_load_without_checks_ends_at_once() {
    for load in [plan(100, seconds(0)), plan(100, StopCondition::Requests(0)), plan(0, seconds(0))]
    {
        let report = simulate(&load, &[(1, 0..0)]).unwrap();
        assert_eq!((report.responses(), report.elapsed), (0, Duration::ZERO));
    }
}
