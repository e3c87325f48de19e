//! Tests that once a change is acknowledged, no share holder admits requests under the old
//! parameters, and no charge is lost.

use tollkeeper_testkit::Fleet;

use super::{
    Caller, HOLDERS, KINDS, Load, POLICY, QUOTA, SHARE, WRITE_OFFS, await_metric, begin, request,
    run, used_by_load,
};

fn apply(fleet: &Fleet, node: usize, policy: &str) {
    let path = fleet.directory.write("next.toml", policy);
    fleet.admin_command(node, &["policy", "apply", &path]).assert_success();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn resets_and_refunds_do_not_overtake_answers_from_memory() {
    run(async {
        let (_fleet, callers) = begin("memory-amend", POLICY, &[]).await;
        for (index, limit) in (0..).zip(KINDS) {
            let Caller { client, handle } = callers.at(index);

            callers.spend_from_memory(limit, "reset", SHARE).await;
            client.set(handle, &request(limit, "reset", 1), None, 0, None).await.unwrap();
            assert_eq!(callers.take_rest(limit, "reset").await, QUOTA, "{limit}");

            callers.spend_from_memory(limit, "full", 1).await;
            client.set(handle, &request(limit, "full", 1), None, QUOTA, None).await.unwrap();
            callers.assert_denied(limit, "full").await;

            // A refund that came before its charge would stop at zero.
            for user in ["plain", "dated"] {
                let mut args = request(limit, user, SHARE);
                let charged = callers.at(index + 1).check(&args).await;
                assert!(charged.is_from_memory(), "{charged:?}");
                if user == "dated" {
                    args = args.charged_at(charged.provenance.cluster_nanos);
                }
                client.adjust(handle, &args, None, -90, None).await.unwrap();
                assert_eq!(callers.take_rest(limit, user).await, QUOTA - 10, "{limit}, {user}");
            }
        }
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_override_holds_at_all_nodes_once_it_is_acknowledged() {
    run(async {
        let (fleet, callers) = begin("memory-override", POLICY, &[]).await;
        // Only the last of these quotas is larger than the shares of all nodes.
        let cases = [("block", 0), ("90/300day", 0), ("100/300day", 10), ("1000/300day", 910)];
        for (number, (quota, rest)) in cases.into_iter().enumerate() {
            for limit in ["sliding", "fixed"] {
                let (name, user) = (format!("shop.{limit}"), format!("u{number}"));
                callers.spend_from_memory(limit, &user, 30).await;
                let set = ["override", "set", &name, &format!("user={user}"), quota];
                fleet.admin_command(number % 3, &set).assert_success();
                assert_eq!(callers.take_rest(limit, &user).await, rest, "{limit}, {quota}");
            }
        }
        callers.assert_rest("other", QUOTA).await;
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_new_policy_holds_at_all_nodes_once_it_is_acknowledged() {
    const LOWER: u64 = 5120;
    run(async {
        let (fleet, callers) = begin("memory-policy", POLICY, &[]).await;
        let load = Load::start(&callers);
        for limit in KINDS {
            assert!(callers.at(0).check(&request(limit, "heavy", 5000)).await.is_allowed());
            callers.spend_from_memory(limit, "heavy", 40).await;
            callers.spend_from_memory(limit, "light", 40).await;
        }
        // A bucket keeps its used units only if its rate stays the same.
        let lower = POLICY.replace(&QUOTA.to_string(), &LOWER.to_string());
        let lower = lower.replace("bucket = \"5120/300day", "bucket = \"5120/60day");
        apply(&fleet, 1, &lower);
        for limit in KINDS {
            callers.assert_denied(limit, "heavy").await;
        }
        callers.assert_rest("light", LOWER - 120).await;

        // The nodes take the new, smaller shares.
        callers.await_memory().await;
        for limit in KINDS {
            assert!(!callers.at(0).check(&request(limit, "late", 21)).await.is_from_memory());
            callers.spend_from_memory(limit, "late", 20).await;
        }
        apply(&fleet, 2, &lower.replace("memory", "log"));
        for caller in &callers.0 {
            assert!(!caller.check(&request("large", "probe", 1)).await.is_from_memory());
        }
        await_metric(&fleet, HOLDERS, 0);
        callers.assert_rest("late", LOWER - 81).await;

        apply(&fleet, 0, POLICY);
        callers.await_memory().await;
        load.await_more();
        let (counted, used) = (load.finish().await, used_by_load(&callers).await);
        assert!(counted.contains(&used), "{used} is not in {counted:?}");
        await_metric(&fleet, WRITE_OFFS, 0);
    });
}
