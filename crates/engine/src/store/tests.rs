//! Tests of the Redis store: replica determinism, moving windows, the memory cap and incremental
//! clearing. `tests/redis/replies.py` compares the store's replies with those of Redis.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::time::Nanos;

use super::*;

const SEED: Seed = Seed::new([3; 16]);
const NAMES: &[&[u8]] = &[b"", b"a", b"ab", b"b", b"c", b"d", b"e", b"f"];

fn at(millis: u64) -> Now {
    Now::default().after(Nanos::new(millis * 1_000_000))
}

fn call(program: Program, name: &[u8], [one, two, three]: [i64; 3]) -> Call<'_> {
    Call { program, project: 0, names: [name, b""], numbers: [one, two, three, 0, 0] }
}

fn any_call() -> impl Strategy<Value = Call<'static>> {
    let floats = select(&[0.001, 1.0, 5.0, -0.0, 1e19, f64::NAN, f64::INFINITY][..]);
    let number = prop_oneof![
        6 => -1_i64..6,
        2 => floats.prop_map(|float| float.to_bits() as i64),
        1 => select(&[i64::MIN, i64::MAX, i64::MAX / 1000, 2000][..]),
    ];
    let numbers = proptest::array::uniform5(number);
    (select(Program::ALL.to_vec()), 0_u8..3, [select(NAMES), select(NAMES)], numbers).prop_map(
        |(program, project, mut names, numbers)| {
            names[program.key_count()..].fill(b"");
            Call { program, project, names, numbers }
        },
    )
}

fn reloaded(store: &Store, now: Timestamp) -> Store {
    let (mut bytes, mut copy) = (Vec::new(), Store::new(&SEED));
    store.live(now).for_each(|entry| entry.encode(&mut bytes));
    let mut bytes = &bytes[..];
    while !bytes.is_empty() {
        copy.insert(StoreEntry::decode(&mut bytes).unwrap());
    }
    copy
}

proptest! {
    #[test]
    fn replicas_reply_alike_whenever_they_sweep_or_restart(
        steps in vec((any_call(), 0_u64..900, 0..12), 1..60),
        bytes_max in 300_u64..2000,
    ) {
        let (mut one, mut other, mut millis) = (Store::new(&SEED), Store::new(&SEED), 0);
        for (call, passed, event) in steps {
            millis += passed;
            let (now, mut bytes) = (at(millis), Vec::new());
            call.encode(&mut bytes);
            prop_assert_eq!(Call::decode_all(&bytes).collect::<Vec<_>>(), [call]);
            match event {
                0 => other.sweep(now.time, PAGES),
                1 => other = reloaded(&other, now.time),
                _ => {}
            }
            prop_assert_eq!(one.apply_call(&call, now, bytes_max), other.apply_call(&call, now, bytes_max));
            // The last call that finds capacity may add two keys.
            prop_assert!(one.size().bytes < bytes_max + 400);
        }
        let now = at(millis).time;
        prop_assert_eq!(one.hash(now), other.hash(now));
        one.sweep(now, PAGES);
        prop_assert_eq!(one.size(), reloaded(&one, now).size());
    }

    #[test]
    fn a_clone_keeps_its_moment(before in vec(any_call(), 9), after in vec(any_call(), 9)) {
        let mut store = Store::new(&SEED);
        before.iter().for_each(|call| _ = store.apply_call(call, at(0), u64::MAX));
        let (clone, hash) = (store.clone(), store.hash(at(0).time));
        after.iter().for_each(|call| _ = store.apply_call(call, at(1500), u64::MAX));
        prop_assert_eq!(clone.hash(at(0).time), hash);
    }

    #[test]
    fn a_moving_window_admits_what_a_list_of_times_admits(
        steps in vec((0_u64..5, 0_i64..4), 1..80),
        quota in 1_i64..9,
    ) {
        let (mut store, mut admitted, mut millis) = (Store::new(&SEED), Vec::new(), 0);
        for (passed, cost) in steps {
            millis += passed * 250;
            admitted.retain(|then| then + 2000 >= millis);
            let fits = admitted.len() as i64 + cost <= quota;
            admitted.extend((0..cost).filter(|_| fits).map(|_| millis));
            let call = call(Program::MovingWindow, b"k", [quota, 2, cost]);
            prop_assert_eq!(store.apply_call(&call, at(millis), u64::MAX).reply == Ok(1.into()), fits);
        }
    }
}

#[test]
fn a_full_store_refuses_new_keys_until_one_expires() {
    let mut store = Store::new(&SEED);
    let mut count = |name: &[u8], millis| {
        store.apply_call(&call(Program::FixedWindow, name, [1, 1, 0]), at(millis), 300).reply
    };
    assert_eq!([count(b"a", 0), count(b"b", 500)], [Ok(1.into()); 2]);
    assert_eq!(count(b"c", 1000), Err(StoreError::Full { bytes_max: 300 }));
    assert_eq!(count(b"a", 1000), Ok(2.into()));
    assert_eq!([count(b"c", 1001), count(b"b", 1001)], [Ok(1.into()), Ok(2.into())]);
}

/// It used to answer with an error, and limiters that fail open let the request pass.
#[test]
fn a_full_store_still_denies_a_moving_window() {
    let mut store = Store::new(&SEED);
    let mut hit = |quota, millis, bytes_max| {
        store
            .apply_call(&call(Program::MovingWindow, b"a", [quota, 1, 1]), at(millis), bytes_max)
            .reply
    };
    let [allowed, _, denied] = [0, 500, 600].map(|millis| hit(2, millis, 9000));
    assert_ne!(allowed, denied);
    let full = Err(StoreError::Full { bytes_max: 1 });
    assert_eq!([hit(2, 700, 1), hit(3, 700, 1), hit(2, 1200, 1)], [denied, full, allowed]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// One store clears at once, because it is small. The other one takes its time, and the numbers
    /// of its clears wrap around.
    #[test]
    fn a_clear_that_is_freed_later_deletes_and_counts_the_same_keys(
        steps in vec((any_call(), 0_u64..900, 0..12, select(&NAMES[..4])), 1..60),
        bytes_max in 600_u64..4000,
    ) {
        let (mut quick, mut slow, mut millis) = (Store::new(&SEED), Store::new(&SEED), 0);
        slow.clears.latest = ClearId(u32::MAX - 2);
        let mut counts = Vec::new();
        for (any, passed, event, prefix) in steps {
            millis += passed;
            let now = at(millis);
            let call = if event < 2 { call(Program::Clear, prefix, [0; 3]) } else { any };
            let expected = quick.apply_call(&call, now, bytes_max);
            if call.program == Program::Clear && !slow.pages.is_empty() {
                slow.latest = now.time;
                counts.push((slow.begin_clear(0, call.names[0]), expected.reply));
            } else {
                prop_assert_eq!(slow.apply_call(&call, now, bytes_max), expected);
            }
            match event {
                2 => slow.sweep(now.time, PAGES / 2),
                3 => (0..slow.pages.len() / 3).for_each(|_| _ = slow.clear_next_page()),
                4 => prop_assert_eq!(reloaded(&slow, now.time).hash(now.time), quick.hash(now.time)),
                _ => {}
            }
        }
        while slow.free_cleared() {}
        for (id, expected) in counts {
            let deleted = slow.deleted_by(id).map(|count| count.map(StoreReply::from));
            prop_assert_eq!(deleted, Poll::Ready(expected.ok()));
        }
        [&mut quick, &mut slow].into_iter().for_each(|store| store.sweep(at(millis).time, PAGES));
        prop_assert_eq!((slow.size(), slow.bytes()), (quick.size(), quick.bytes()));
    }
}

/// `FLUSHDB` freed all keys while it was applied, and a million of them caused an election.
#[test]
fn a_clear_frees_no_key_itself_and_each_later_step_frees_few() {
    const KEYS: u64 = 10 * STEP_KEYS as u64;
    for (prefix, deleted) in [(&b""[..], KEYS), (b"\0", KEYS / 256)] {
        let mut store = Store::new(&SEED);
        let mut run = |program, name: &[u8]| {
            store.apply_call(&call(program, name, [1, 0, 0]), at(0), u64::MAX).reply
        };
        (0..KEYS).for_each(|key| _ = run(Program::Add, &key.to_le_bytes()));
        let Ok(StoreReply::Clearing(id)) = run(Program::Clear, prefix) else { panic!() };
        assert_eq!(run(Program::Add, &[0; 8]), Ok(1.into()));
        assert_eq!((store.sizes.all.keys[0], store.deleted_by(id)), (KEYS, Poll::Pending));
        let pages = (0..PAGES).filter_map(|index| store.page(index));
        let live: usize = pages.map(|page| page.live(at(0).time).count()).sum();
        assert_eq!(live as u64, KEYS - deleted + 1);
        assert_eq!(store.size().keys[0], if prefix.is_empty() { 1 } else { KEYS });
        let steps = core::iter::from_fn(|| store.free_cleared().then_some(())).count();
        assert!((9..=10).contains(&steps), "{steps}");
        assert_eq!(store.deleted_by(id), Poll::Ready(Some(deleted as i64)));
        assert_eq!(store.sizes.all.keys[0], KEYS - deleted + 1);
    }
}
