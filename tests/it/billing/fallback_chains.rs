//! Tests fallback chains, account attributes and stacked overrides, as operators and gateways use
//! them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};
use tollkeeper_protocol::client::{CheckArgs, Client, Cluster};
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::status::Decision;
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, Output, avoid_midnight, http, lock_exclusive, relaxed_options, until,
};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client;

const POLICY: &str = r#"schema = 1
[api.shop]
tiers = ["free", "pro"]
tier_default = "free"
subject.account = ["api_key"]
log_attrs = ["account"]
attribute.day = { account = true, default = 1 }
attribute.extra = { account = true, ignore_case = true }
headers.always.Payer = "{payer}"
[api.shop.limit]
plan = { per = ["account"], calendar = "2/month", anchor = "attr.day", keep = "9day", otherwise = "credits" }
credits = { per = ["account"], level = 0, otherwise = "overage" }
overage = { per = ["account"], calendar = "50/month", keep = "9day", on = { extra = "yes" } }
"#;

struct Shop {
    daemon: Daemon,
    directory: Directory,
}

impl Shop {
    fn start(name: &str) -> Self {
        avoid_midnight();
        Self::serve(Directory::new(&format!("plans-{name}")))
    }

    fn serve(directory: Directory) -> Self {
        let (policy, data) = (directory.write("p.toml", POLICY), directory.0.join("data"));
        let flags = ["--http-trusted", "127.0.0.1", "--http-headers", "account=X-Account"];
        let daemon =
            serve_policy(&policy, &[&["--data", data.to_str().unwrap()], &flags[..]].concat());
        Self { daemon, directory }
    }

    fn restart(self) -> Self {
        self.daemon.terminate();
        assert!(self.daemon.wait().0.success());
        Self::serve(self.directory)
    }

    fn run(&self, words: &str) -> Output {
        self.daemon.admin_command(&words.split(' ').collect::<Vec<_>>())
    }

    fn import(&self, kind: &str, text: &str, flags: &str) -> Output {
        self.run(format!("{kind} import {} {flags}", self.directory.write("f", text)).trim_end())
    }

    fn post(&self, path: &str, more: Value) -> Value {
        let mut body = json!({ "api": "shop", "method": "GET", "path": "/", "attributes": { "account": "a" } });
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        http::post(self.daemon.address_for("http"), path, &body.to_string()).json()
    }

    /// What each link has used, and which one pays next.
    fn usage(&self) -> String {
        let report = self.run("usage shop account=a --json").assert_success().json().remove(0);
        let link = |link: &Value| {
            let marker = if link["pays"] == true { "*" } else { "" };
            format!("{marker}{} {}/{}", link["limit"].as_str().unwrap(), link["used"], link["of"])
        };
        report["limits"].as_array().unwrap().iter().map(link).collect::<Vec<_>>().join(", ")
    }
}

#[test]
fn every_frontend_says_who_pays_and_totals_keep_the_links_apart() {
    let shop = Shop::start("frontends");
    shop.run("identity put account=a extra=YES").assert_success();
    shop.run("override set shop.credits account=a 1").assert_success();
    assert_eq!(shop.usage(), "credits 0/1, overage.month 0/50, *plan.month 0/2");
    let payers = [(); 3].map(|()| shop.post("/v1/check", json!({}))["paid_by"][0].take());
    assert_eq!(payers, ["plan", "plan", "credits"]);
    assert_eq!(shop.post("/v1/peek", json!({}))["headers"]["Payer"], "overage");
    let explained = shop.run("explain shop / account=a").assert_success().stdout;
    let line = |name| explained.lines().skip(1).find(|line| line.contains(name)).unwrap();
    assert!(
        line("overage.month").contains("pays") && line("plan.month").contains("on standby"),
        "{explained}"
    );

    let headers = ["x-forwarded-method: GET", "x-forwarded-uri: /", "x-account: a"];
    assert_eq!(
        shop.daemon.request("GET", "/v1/authorize/shop", &headers, "").header("Payer"),
        Some("overage")
    );
    let redis =
        http::send(shop.daemon.address_for("resp"), b"TOLL.CHECK shop GET / account a\r\nQUIT\r\n");
    assert!(redis.contains("paid_by\r\n$7\r\noverage\r\n"), "{redis}");
    let descriptor =
        || grpc_client::descriptor(&[("method", "GET"), ("path", "/"), ("account", "a")]);
    let answer =
        grpc_client::Client::connect(&shop.daemon).check("shop", &[descriptor(), descriptor()]);
    assert_eq!(answer.metadata("paid_by"), Some("overage"));
    let line = shop
        .daemon
        .client_command(&["check", "shop", "GET /", "account=a"])
        .assert_success()
        .stdout;
    assert!(line.starts_with("allow overage.month · 45 of 50 left"), "{line}");

    let reserved = shop.post("/v1/reserve", json!({ "cost": { "requests": 9 } }));
    assert_eq!(reserved["paid_by"], json!(["overage"]));
    assert_eq!(shop.post("/v1/adjust", json!({ "by": -1 }))["error"]["code"], "BAD_LIMIT");
    assert_eq!(shop.post("/v1/adjust", json!({ "by": -1, "limit": "overage" }))["counters"], 1);
    shop.daemon.client_command(&["reset", "shop", "GET /", "account=a"]).assert_success();
    let shop = shop.restart();
    let settle = json!({ "reservation": reserved["reservation"]["id"], "cost": { "requests": 3 } });
    http::post(shop.daemon.address_for("http"), "/v1/settle", &settle.to_string());
    assert_eq!(shop.usage(), "credits 1/1, overage.month 7/50, *plan.month 0/2");
    let totals = shop.run("history totals shop account=a --json").assert_success().json();
    let mut totals: Vec<_> =
        totals.iter().map(|row| format!("{} {}", row["limit"], row["units"])).collect();
    totals.sort();
    assert_eq!(totals, ["\"overage.month\" 7", "\"plan.month\" 2"]);

    shop.run("override set shop.plan account=a block").assert_success();
    assert_eq!(shop.post("/v1/check", json!({}))["decision"], "deny");
    assert!(!shop.usage().contains('*'));
}

#[tokio::test]
async fn a_repeated_request_names_its_payer_after_a_restart() {
    let shop = Shop::start("repeat");
    shop.run("override set shop.credits account=a 3").assert_success();
    let send = async |shop: &Shop, id| {
        let client =
            Client::connect(shop.daemon.address_for("binary").to_string(), relaxed_options())
                .await
                .unwrap();
        let id = match id {
            Some(id) => id,
            None => client.session().await.unwrap().next_id(),
        };
        let handle = client.prepare("shop", None).await.unwrap();
        let args = CheckArgs::new().value("method", "GET").value("path", "/").value("account", "a");
        let args = args.cost("requests", 3).form(Form { numbers: true, ..Form::TERSE }).once(id);
        let numbers = client.check(&handle, &args).await.unwrap().numbers.unwrap().limits;
        let names = numbers
            .iter()
            .map(|link| handle.description().limits[usize::from(link.index)].name.clone());
        (id, names.collect::<Vec<_>>())
    };
    let (id, payers) = send(&shop, None).await;
    assert_eq!(payers, ["credits"]);
    let shop = shop.restart();
    shop.run("override set shop.plan account=a 9/month").assert_success();
    assert_eq!(send(&shop, Some(id)).await.1, payers);
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_callers_get_exactly_plan_and_credits_although_the_leader_is_killed() {
    let _exclusive = lock_exclusive();
    avoid_midnight();
    let link = "per = ['account'], when_unavailable = 'deny'";
    let policy = format!(
        "schema = 1\n[api.shop]\nlog_attrs = ['account']\nheaders.always.Payer = '{{payer}}'\n[api.shop.limit]\n\
         plan = {{ {link}, calendar = '600/month', keep = '9day', otherwise = 'credits' }}\n\
         credits = {{ {link}, level = 1400 }}\n"
    );
    let mut fleet = Fleet::plan("plans-leader", &policy, 3).started(3);
    let (leader, paid) = (fleet.leader(), Arc::new([(); 2].map(|()| AtomicU64::new(0))));
    let nodes: Vec<String> =
        (0..3).map(|node| fleet.node(node).address_for("binary").to_string()).collect();
    let call = async |nodes: Vec<String>, paid: Arc<[AtomicU64; 2]>| {
        let cluster = Cluster::connect(nodes, relaxed_options()).await.unwrap();
        let handle = cluster.prepare("shop", None).await.unwrap();
        let args = CheckArgs::new().value("method", "GET").value("path", "/").value("account", "a");
        let args = args.form(Form { rendered: true, ..Form::TERSE });
        while let answer = cluster.check(&handle, &args).await.unwrap()
            && answer.decision == Decision::Allow
        {
            let is_credit =
                answer.rendered.unwrap().headers.iter().any(|(_, value)| value == b"credits");
            paid[usize::from(is_credit)].fetch_add(1, Ordering::Relaxed);
        }
    };
    let callers: Vec<_> =
        (0..50).map(|_| tokio::spawn(call(nodes.clone(), Arc::clone(&paid)))).collect();
    until("the plan is half used", || paid[0].load(Ordering::Relaxed) >= 500);
    fleet.kill(leader);
    for caller in callers {
        caller.await.unwrap();
    }
    assert_eq!(paid.each_ref().map(|paid| paid.load(Ordering::Relaxed)), [600, 1400]);
    let usage = fleet
        .leader_command(&["usage", "shop", "account=a", "--json"])
        .assert_success()
        .json()
        .remove(0);
    assert_eq!([&usage["limits"][1]["used"], &usage["limits"][0]["used"]], [600, 1400]);
    let totals =
        fleet.leader_command(&["history", "totals", "shop", "--json"]).assert_success().json();
    assert_eq!(
        (&totals[0]["units"], &totals[0]["complete"], totals.len()),
        (&json!(600), &json!(true), 1)
    );
    fleet.restart(&[leader]);
    fleet.assert_tables_are_equal();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_partitioned_node_follows_the_chain_but_spends_no_credits() {
    avoid_midnight();
    let mut fleet = Fleet::plan("plans-alone", POLICY, 2).started(2);
    for words in [
        "identity put account=a extra=yes",
        "identity put account=b extra=yes",
        "override set shop.credits account=b 5",
    ] {
        fleet.admin_command(0, &words.split(' ').collect::<Vec<_>>()).assert_success();
    }
    let payer = |fleet: &Fleet, account: &str| {
        let body = json!({ "api": "shop", "method": "GET", "path": "/", "attributes": { "account": account } });
        let answer = http::post(fleet.node(0).admin, "/v1/check", &body.to_string()).json();
        (answer["paid_by"][0].as_str().unwrap_or("deny").to_owned(), answer["local"] == true)
    };
    fleet.kill(1);
    until("the node is alone", || payer(&fleet, "c").1);
    assert_eq!([(); 3].map(|()| payer(&fleet, "a").0), ["plan", "plan", "overage"]);
    assert_eq!([(); 3].map(|()| payer(&fleet, "b").0), ["plan", "plan", "deny"]);
    fleet.restart(&[1]);
    fleet.wait_for("the log is back", |fleet| {
        (payer(fleet, "b") == ("credits".to_owned(), false)).then_some(())
    });
}

#[test]
fn a_stacked_override_leaves_the_contract_and_a_plain_one_says_what_it_replaces() {
    let shop = Shop::start("on-top");
    let quota = |shop: &Shop| shop.usage().rsplit('/').next().unwrap().to_owned();
    let listed =
        |shop: &Shop| shop.run("override list").assert_success().stdout.lines().count() - 1;
    assert_eq!(
        shop.run("override set shop.plan account=a 100/month --reason it's")
            .assert_success()
            .stderr,
        ""
    );
    shop.run("override set shop.plan account=a 500/month --on-top").assert_success();
    shop.run("override set shop.plan account=a 900/month --on-top --for 1h").assert_success();
    let shop = shop.restart();
    assert_eq!((quota(&shop), listed(&shop)), ("900".to_owned(), 3));
    let export = shop.run("override export").assert_success().stdout;
    assert!(
        shop.import("override", &export, "--replace")
            .assert_success()
            .stdout
            .ends_with("0 removed · 3 unchanged\n")
    );
    shop.import("override", "limit,account,quota,reason\nshop.plan,a,200/month,it's\n", "")
        .assert_success();
    for expected in ["900", "500"] {
        assert_eq!(quota(&shop), expected);
        shop.run("override remove shop.plan account=a --on-top").assert_success();
    }
    assert_eq!(
        (shop.run("override remove shop.plan account=a --on-top").code, quota(&shop)),
        (1, "200".to_owned())
    );

    shop.run("override set shop.plan account=a 300/month --on-top").assert_success();
    let Output { stdout, stderr, .. } =
        shop.run("override set shop.plan account=a 7/month").assert_success();
    let undo_command =
        "tollkeeper override set shop.plan account=a 200/month '--reason=it'\\''s'\n";
    assert!(
        stdout == "set\n" && stderr.contains(undo_command) && stderr.contains("300/month --on-top"),
        "{stderr}"
    );
    assert_eq!((quota(&shop), listed(&shop)), ("7".to_owned(), 1));
    shop.run("override set shop.plan account=a 300/month --on-top").assert_success();
    shop.run("override remove shop.plan account=a").assert_success();
    assert_eq!(quota(&shop), "2");

    assert!(
        shop.run("override set shop.plan account=a* 9/month")
            .assert_success()
            .stderr
            .contains("is not a wildcard")
    );
    let imported =
        shop.import("override", "limit,account,quota\nshop.plan,b*,9/month\n", "").assert_success();
    assert!(
        imported.stderr.contains(":2: the `*` in `account` is not a wildcard"),
        "{}",
        imported.stderr
    );
}

#[test]
fn a_billing_systems_file_imports_as_it_is() {
    let shop = Shop::start("billing");
    let header = "\"Customer ID\",email,Plan,account,Cycle Day,Key\r\n";
    let file = format!(
        "{header}a,a@example.org,pro,x,15,k1\r\nb,NULL,NULL,x,\\N,k2\r\n\u{feff}{header}Oct 7,,,x,28,k3\r\nNULL,,pro,x,2,k4\r\n"
    );
    let flags = "--ignore-others --column account=customer_id,tier=plan,day=cycle_day,api_key=key";
    assert!(shop.import("identity", &file, flags).stderr.contains(":6: `account` is missing"));
    let imported = shop
        .import("identity", &file, &format!("{flags} --skip-incomplete"))
        .assert_success()
        .stdout;
    assert!(imported.starts_with("5 added") && imported.contains("1 skipped"), "{imported}");
    let shop = shop.restart();
    let own = shop.run("identity get api_key=k1").assert_success().stdout;
    assert!(own.contains("pro") && own.contains("day=15"), "{own}");
    assert_eq!(shop.run("identity get api_key=Key").code, 1);

    let export = shop.run("identity export").assert_success().stdout;
    assert!(export.contains("shop,day,,'Oct 7,,,28\n"), "{export}");
    assert!(
        shop.import("identity", &export, "--replace")
            .assert_success()
            .stdout
            .ends_with("0 removed · 5 unchanged\n")
    );
    let replaced =
        shop.import("identity", "account,day\na,16\nb,\n", "--replace").assert_success().stdout;
    assert!(replaced.starts_with("0 added · 1 changed · 1 removed"), "{replaced}");
    shop.run("identity put account=a day= extra=yes tier=free").assert_success();
    assert!(!shop.run("identity list --attributes").assert_success().stdout.contains("day="));
    for (text, flags, expected_error) in [
        ("account,day\na,32\n", "", "needs an anchor"),
        ("account,day\na,1\na,2\n", "", "with different values"),
        ("account,api_key\nNone,k9\n", "", "placeholder for a missing value"),
        ("account,tier\na,pro\n", "--column tier=plan", "no column `plan`"),
        ("account,tier\na,pro\n", "--column plan=tier", "before the `=`"),
    ] {
        let Output { code, stderr, .. } = shop.import("identity", text, flags);
        assert!(code == 2 && stderr.contains(expected_error), "{stderr}");
    }
}

#[test]
fn imports_read_the_dates_of_spreadsheets_unless_they_are_ambiguous() {
    let shop = Shop::start("dates");
    let overrides = "limit,account,quota,until\nshop.plan,a,block,04.03.2096\n\
                     shop.plan,b,block,3/25/2096 1:30 PM\n";
    let warnings = shop.import("override", overrides, "").assert_success().stderr;
    assert!(warnings.contains("f:3: this date and an earlier one"), "{warnings}");
    let export = shop.run("override export").assert_success().stdout;
    assert!(export.contains("2096-03-04T00:00:00Z") && export.contains("2096-03-25T13:30:00Z"));

    shop.import("identity", "account,day,extra\na,4 March 2024,04/03/2024\n", "").assert_success();
    let export = shop.run("identity export").assert_success().stdout;
    assert!(export.contains("2024-03-04\n") && export.contains("04/03/2024\n"), "{export}");

    for (kind, text) in [
        ("override", &*overrides.replace("04.03.", "04/03/")),
        ("identity", "account,day\nb,04/03/2024\nc,25/03/2024\n"),
        ("credits", "limit,key,id,amount,expires\nshop.credits,*,o,5,04/03/2096\n"),
    ] {
        let refused = shop.import(kind, text, "");
        let is_explained = refused.stderr.contains("the order of day and month is ambiguous");
        assert!(refused.code == 2 && is_explained, "{refused:?}");
    }
}
