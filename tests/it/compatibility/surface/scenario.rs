//! Exercises standalone nodes and small clusters, and collects the routes, JSON fields and metrics
//! that appear. Most steps are in `steps.txt`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;
use tollkeeper_testkit::{Directory, Fleet, StartingDaemon, command_for, eventually, http, run};

use super::Surface;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Fields whose type or content depends on timing.
const TIMED: &str = "alarms clock_lead_seconds forecast hashes state_hash state_hash_at trouble \
                     committed purged purged_index problem at_most_ns dominant dominant_recent \
                     recent_ns";

/// The maps in a traffic report. Their keys depend on which requests were recent or sampled.
const TRAFFIC_MAPS: &str = "apis attributes nodes";

/// Fields whose values are words that programs compare.
const ENUMERATED: &str =
    "by change code counters decision direction effect kind mode outcome retry role watch what";

/// Labels whose values are not defined by the binary.
const FREE_LABELS: &str = "api attribute build le limit node origin peer rule version";

/// Documented paths that the response to an unknown path may omit.
const UNLISTED_PATHS: [&str; 2] = ["/healthz", "/healthcheck"];

const TOP_STEPS: [&str; 2] =
    [r#"admin POST /v1/top {"span":"hour","limit":"","filter":""}"#, "top | --last hour"];

/// Runs all steps. Returns what they showed, and the steps that were refused.
pub(super) fn observe(binary: &str) -> (Surface, String) {
    let directory = Directory::new("surface-scenario");
    directory.write("token", TOKEN);
    directory.write("policy.toml", &file("policy.toml"));
    directory.write("broken.toml", "schema = 1\n[api.shop.limit]\nall = { buckte = \"1/day\" }");
    directory.write("doubtful.toml", &file("policy.toml").replace("auth =", "teir ="));
    let next = file("policy.toml")
        .replace("2/day", "3/day")
        .replace("90/day", "80/week")
        .replace("bulk =", "mass =");
    directory.write("next.toml", &next.replace("sliding =", "bucket ="));
    directory.write("keys.csv", "api_key,account,tier\nk9,a9,pro\n");
    directory.write("overrides.csv", "limit,account,quota\nshop.orders,a9,50/day\n");
    directory.write("wrong.csv", "limit,account,api_key\n,,k\n");
    directory.write("foreign.csv", "api_key,customer,note\nk10,a10,new\n,a11,no key\n");
    directory.write("grants.csv", "limit,account,id,amount\nsold.credits,s2,g8,10\n");
    directory.write("access.csv", &file("access.csv"));
    directory.write("newest.toml", &(file("policy.toml") + &file("more.toml")));
    let mut user = User {
        binary,
        directory: directory.0.clone(),
        place: "",
        ports: Vec::new(),
        ids: [("$permit", String::new()), ("$reservation", String::new())],
        found: Surface::default(),
        refusals: String::new(),
    };
    user.steps(&section("offline"));
    user.probe_settings();
    user.use_node();
    user.use_cluster_of_one();
    user.change_members();
    user.lose_nodes();
    user.lose_preferred_node();
    (user.found, user.refusals)
}

struct User<'a> {
    binary: &'a str,
    directory: PathBuf,
    /// What headings say about the server.
    place: &'static str,
    /// The addresses of the server that steps go to.
    ports: Vec<(&'static str, SocketAddr)>,
    ids: [(&'static str, String); 2],
    found: Surface,
    refusals: String,
}

impl User<'_> {
    /// Values and variables that only a start shows.
    fn probe_settings(&mut self) {
        for interval in ["500ms", "60s", "5min", "1h", "1hour"] {
            let serve =
                format!("serve --listen 127.0.0.1:0 --data brief --snapshot-interval {interval}");
            let node = StartingDaemon::spawn(self.command(&serve).env("TOLLKEEPER_LOG", "off"))
                .wait_ready();
            self.found.add("starts with", format!("--snapshot-interval={interval}"));
            node.terminate();
            if !node.wait().1.contains("INFO") {
                self.found.add("starts with", "$TOLLKEEPER_LOG");
            }
        }
    }

    fn use_node(&mut self) {
        for words in ["cert ca", "cert node localhost"] {
            run(&mut self.command(words)).assert_success();
        }
        let serve = "serve --policy live.toml --data data --admin-token-file token --workers 1 \
                     --listen 127.0.0.1:0 --http 127.0.0.1:0 --resp 127.0.0.1:0 --rls 127.0.0.1:0 \
                     --tls node --http-trusted 127.0.0.1";
        std::fs::copy(self.directory.join("newest.toml"), self.directory.join("live.toml"))
            .unwrap();
        let node = StartingDaemon::spawn(&mut self.command(serve)).wait_ready();
        self.ports = vec![
            ("binary", node.address),
            ("admin", node.admin),
            ("http", node.address_for("http")),
        ];

        let mut redis = TcpStream::connect(node.address_for("resp")).unwrap();
        redis.write_all(b"*2\r\n$4\r\nINCR\r\n$6\r\nvisits\r\n").unwrap();
        redis.read_exact(&mut [0]).unwrap();
        self.steps(&section("changes"));
        for port in ["admin", "http"] {
            self.steps(&section("checks").replace("$port", port));
            self.probe_routes(port);
        }
        self.steps(&section("node"));
        self.steps(&section("plans"));
        self.steps(&section("node with plans"));
        self.use_node_for_tests(node.address_for("resp"));
        self.use_credits();
        let now = tollkeeper::policy::format_time(tollkeeper::clock::wall_now());
        self.steps(&section("ids").replace("$now", &now).repeat(2));
        self.steps(&section("refunds"));
        self.steps(&section("node with credits"));
        self.await_unapplied_limits();
        self.await_latencies(&["/alone"]);
        let flags = "--http 127.0.0.1:0 --http-trusted 127.0.0.1 --http-headers unused=x-no";
        self.use_other_node(flags, "no data");
        self.use_other_node("--data restored-credits", "restored");
        self.use_history();
        self.inspect_snapshots();

        self.await_top(&["/history/0", "/denied/0", "/nearest/0"]);
        std::fs::copy(self.directory.join("broken.toml"), self.directory.join("live.toml"))
            .unwrap();
        node.signal("HUP");
        self.await_answer("admin GET /v1/status", |value| {
            value["policy"]["last_error"].is_object()
        });
        self.steps("status |");
        self.read_metrics();
        self.steps(&section("no credits"));
        self.steps(&section("principals"));
    }

    /// The limit `own` has no counter per account, so a search by account cannot cover its denial.
    fn use_history(&mut self) {
        self.steps(&section("reports"));
        self.await_latencies(&["/busiest/0"]);
        self.steps("check | paid /own token=t1 account=p1 --cost 101");
        let search =
            r#"admin POST /v1/history/denials {"api":"paid","attributes":{"account":"p1"}}"#;
        self.await_answer(search, |list| has_parts(list, &["/unsearched/0"]));
        self.with_other_node("", |this| {
            this.steps(&section("policy history"));
            // The next policy gets a baseline only if this policy was observed for a second.
            let outcomes = "admin GET /v1/policy/outcomes";
            this.await_answer(outcomes, |answer| answer["after"]["seconds"].as_u64() > Some(0));
            this.steps(&section("policy rollback"));
        });
    }

    /// The steps disable a limit with `keep`. The resulting gap may appear in the totals after a
    /// short delay.
    fn use_credits(&mut self) {
        self.steps(&section("credits"));
        let totals = r#"admin POST /v1/history/totals {"api":"sold"}"#;
        for step in [totals, "history totals | sold account=s3"] {
            self.await_answer(step, |answer| answer.to_string().contains(r#""cause":"off""#));
        }
    }

    /// Waits until the status lists limits and rules that never apply, and has a note about them.
    fn await_unapplied_limits(&mut self) {
        let is_complete = |status: &Value| {
            let rows = status["never_applied"].as_array().map_or(&[][..], Vec::as_slice);
            let has_kind = |kind| rows.iter().any(|row| row["kind"] == kind);
            ["limit", "deny", "bypass"].into_iter().all(has_kind) && status["notes"][0].is_string()
        };
        for step in ["admin GET /v1/status", "status |"] {
            self.await_answer_under_load(step, is_complete);
        }
        self.watch_a_check();
    }

    /// Records the line of one check in `tail`.
    fn watch_a_check(&mut self) {
        let mut tail = self.command("tail --api idle --json");
        let mut tail = tail.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut notes = BufReader::new(tail.stderr.take().unwrap()).lines().map_while(Result::ok);
        if notes.any(|note| note.contains("watching")) {
            run(&mut self.command("check idle / user=ann"));
            let line = BufReader::new(tail.stdout.take().unwrap()).lines().next().unwrap();
            let line = serde_json::from_str(&line.unwrap()).unwrap();
            record_fields(&mut self.found, "answer command tail", "", &line);
        }
        let _ = tail.kill();
        tail.wait().unwrap();
    }

    /// Waits for the parts of `top` that describe recent checks, and for `more_parts`.
    fn await_latencies(&mut self, more_parts: &[&str]) {
        let parts = [&["/answers/p50", "/answers/p99", "/answers/ways/0"], more_parts].concat();
        for step in TOP_STEPS {
            self.await_answer_under_load(step, |top| has_parts(top, &parts));
        }
    }

    /// Starts a node with the newest policy and these flags, and runs a section of steps on it.
    fn use_other_node(&mut self, flags: &str, steps: &str) {
        self.with_other_node(flags, |this| this.steps(&section(steps)));
    }

    fn with_other_node(&mut self, flags: &str, work: impl FnOnce(&mut Self)) {
        let serve = format!(
            "serve --policy newest.toml --admin-token-file token --workers 1 \
             --listen 127.0.0.1:0 {flags}"
        );
        let node = StartingDaemon::spawn(&mut self.command(&serve)).wait_ready();
        let ports = std::mem::replace(&mut self.ports, vec![("admin", node.admin)]);
        work(self);
        self.ports = ports;
    }

    /// Uses a second node, which imports the keys from the first one's Redis port.
    fn use_node_for_tests(&mut self, redis: SocketAddr) {
        let serve = "serve --for-tests --policy policy.toml --admin-token-file token --workers 1 \
                     --listen 127.0.0.1:0 --resp 127.0.0.1:0";
        let node = StartingDaemon::spawn(&mut self.command(serve)).wait_ready();
        let ports = std::mem::replace(&mut self.ports, vec![("admin", node.admin)]);
        let steps = section("for tests").replace("$redis", &redis.to_string());
        self.steps(&steps.replace("$own", &node.address_for("resp").to_string()));
        self.ports = ports;
    }

    /// Waits for these parts of `top`, which a node collects once a second.
    fn await_top(&mut self, parts: &[&str]) {
        for step in TOP_STEPS {
            self.await_answer(step, |top| has_parts(top, parts));
        }
    }

    /// Inspects a whole snapshot and a damaged one.
    fn inspect_snapshots(&mut self) {
        let snapshot = self.step("admin POST /v1/snapshot {}").unwrap();
        let file = self.directory.join(snapshot["file"].as_str().unwrap());
        let mut bytes = std::fs::read(&file).unwrap();
        std::fs::write(self.directory.join("whole.snap"), &bytes).unwrap();
        bytes.truncate(bytes.len() / 2);
        std::fs::write(self.directory.join("half.snap"), &bytes).unwrap();
        self.steps("snapshot inspect | whole.snap\nsnapshot inspect | half.snap");
    }

    fn use_cluster_of_one(&mut self) {
        self.place = "cluster ";
        let mut fleet = self.plan("surface-one", 2);
        self.set_redis_reply(&mut fleet, "early");
        let starting = [0, 1].map(|node| fleet.start(node));
        for node in [1, 0] {
            self.switch_to(&fleet, node);
            self.await_answer("admin GET /v1/cluster", |status| status["state"] == "waiting");
        }
        let [own, other] = [0, 1].map(|node| fleet.node_addresses[node].peers);
        self.await_answer(
            &format!(r#"admin POST /v1/cluster/init {{"members":{{"1":"{own}"}}}}"#),
            |_| true,
        );
        let [first, second] = starting;
        fleet.nodes[0] = Some(first.wait_ready());
        fleet.await_ready();

        self.await_answer(
            &format!(r#"admin POST /v1/cluster/add {{"node":2,"peer":"{other}"}}"#),
            |_| true,
        );
        drop(second);
        self.steps(&section("learner"));
        self.steps(&section("snapshot"));
        self.await_answer("admin GET /v1/cluster", |status| status["snapshot_index"].is_u64());
        self.steps(&section("changes"));
        self.steps(&section("cluster"));
        self.await_top(&["/history/0", "/nodes/0/checks", "/nodes/0/disk"]);
        self.answer_from_memory();
        fleet.stop(0);
        std::os::unix::fs::symlink(fleet.data_directory(0), self.directory.join("stopped"))
            .unwrap();
        self.steps("log inspect | --data stopped --commands\ncluster recover | --data stopped");
    }

    fn answer_from_memory(&mut self) {
        self.step("policy apply | newest.toml").unwrap();
        let check = r#"admin POST /v1/check {"api":"fast","method":"GET","path":"/","attributes":{"user":"ann"}}"#;
        for step in [check, "check | fast / user=ann"] {
            self.await_answer(step, |answer| answer["from_memory"] == true);
        }
        self.steps(&section("memory"));
        self.steps(&section("plans"));
        self.await_top(&["/denied/0"]);
        self.use_credits();
        self.steps(&section("refunds"));
        self.await_latencies(&["/answers/commit_p50_ns", "/nodes/0/keys", "/nodes/0/profile"]);
        self.await_top(&["/history/0", "/nodes/0/checks", "/nodes/0/disk", "/memory/percent"]);
        self.read_metrics();
    }

    /// With two voters an election can come at any time, so these steps go to either node.
    fn change_members(&mut self) {
        let mut fleet = self.plan("surface-two", 2);
        self.set_redis_reply(&mut fleet, "committed");
        let [first, second] = [0, 1].map(|node| fleet.start(node));
        self.switch_to(&fleet, 0);
        self.await_answer(&format!("cluster init | --member {}", fleet.member_arg(0)), |_| true);
        fleet.nodes[0] = Some(first.wait_ready());
        fleet.await_ready();
        self.await_answer(&format!("cluster add | {}", fleet.member_arg(1)), |_| true);
        fleet.nodes[1] = Some(second.wait_ready());
        let knows_both = |status: &Value| {
            [0, 1].iter().all(|node| status["nodes"][node]["clock_offset_ms"].is_number())
                && status["leader"].is_u64()
        };
        self.await_answer("admin GET /v1/cluster", knows_both);
        self.await_answer("cluster status |", knows_both);
        eventually(|| {
            self.read_metrics().contains("peer_lag_entries{").then_some(()).ok_or("no peer")
        });
        for step in [
            r#"admin POST /v1/cluster/transfer {"node":$other}"#,
            "cluster transfer | $other",
            "cluster remove | $other",
        ] {
            eventually(|| {
                let node = fleet.leader();
                self.switch_to(&fleet, node);
                self.step(&step.replace("$other", &(2 - node).to_string()))
            });
        }
    }

    /// A node is lost and replaced. Then all nodes but one are lost, and the survivor decides
    /// locally.
    fn lose_nodes(&mut self) {
        let mut fleet = self.plan("surface-three", 4);
        let starting = [0, 1, 2, 3].map(|node| fleet.start(node));
        let members = [0, 1, 2].map(|node| format!("--member {}", fleet.member_arg(node)));
        self.switch_to(&fleet, 0);
        self.await_answer(&format!("cluster init | {}", members.join(" ")), |_| true);
        let [first, second, third, spare] = starting;
        fleet.nodes = vec![
            Some(first.wait_ready()),
            Some(second.wait_ready()),
            Some(third.wait_ready()),
            None,
        ];
        fleet.await_ready();

        fleet.kill(2);
        eventually(|| {
            self.switch_to(&fleet, fleet.leader());
            self.step(&format!("cluster replace | 3 {}", fleet.member_arg(3)))
        });
        drop(spare);
        fleet.kill(1);
        self.switch_to(&fleet, 0);
        let check = r#"admin POST /v1/check {"api":"shop","class":"search","attributes":{"account":"a1","region":"eu"}}"#;
        self.await_answer(check, |answer| {
            answer["local"] == true && answer["error"]["code"] == "NO_QUORUM"
        });
        self.steps(&section("alone"));
    }

    /// The node with the highest priority dies, and is removed from a cluster that keeps totals.
    fn lose_preferred_node(&mut self) {
        let mut fleet = self.plan("surface-preferred", 3);
        fleet.policy = self.directory.join("newest.toml").display().to_string();
        fleet.flags.push("--leader-priorities=3=10".to_owned());
        let starting = [0, 1, 2].map(|node| fleet.start(node));
        let members = [0, 1, 2].map(|node| format!("--member {}", fleet.member_arg(node)));
        self.switch_to(&fleet, 0);
        self.await_answer(&format!("cluster init | {}", members.join(" ")), |_| true);
        fleet.nodes = starting.map(|node| Some(node.wait_ready())).into();
        fleet.await_ready();
        let has_round_trip = |top: &Value| {
            let mut rows = top["stages"]["rows"].as_array().into_iter().flatten();
            rows.any(|row| row["peer"].is_u64()) && has_parts(top, &["/busiest/0"])
        };
        for step in TOP_STEPS {
            self.await_answer_under_load(step, has_round_trip);
        }

        fleet.kill(2);
        for step in ["admin GET /v1/cluster", "admin POST /v1/cluster/clock {}", "cluster status |"]
        {
            self.await_leader_answer(&fleet, step, "/priority_transfer/problem");
        }
        self.steps(&section("preferred node down"));
        for step in [r#"admin POST /v1/cluster/transfer {"node":1}"#, "cluster transfer | 1"] {
            self.await_leader_answer(&fleet, step, "/priorities_suspended_seconds");
        }
        for step in section("dead node").lines().filter(|line| !line.starts_with('#')) {
            self.await_leader_answer(&fleet, step, "/gap");
        }
    }

    /// Repeats a step at the current leader until its response has `part`.
    fn await_leader_answer(&mut self, fleet: &Fleet, step: &str, part: &str) {
        eventually(|| {
            self.switch_to(fleet, fleet.leader());
            let now = tollkeeper::policy::format_time(tollkeeper::clock::wall_now());
            self.try_answer(&step.replace("$now", &now), |answer| has_parts(answer, &[part]))
        });
    }

    fn plan(&self, name: &str, count: usize) -> Fleet {
        let mut fleet = Fleet::plan(name, &file("policy.toml"), count);
        fleet.binaries.fill(self.binary.to_owned());
        fleet.flags = vec!["--admin-token-file".into(), fleet.directory.write("token", TOKEN)];
        fleet
    }

    /// A node that rejects the value does not start, which fails the scenario.
    fn set_redis_reply(&mut self, fleet: &mut Fleet, value: &str) {
        fleet.flags.extend(["--redis-reply", value].map(str::to_owned));
        self.found.add("starts with", format!("--redis-reply={value}"));
    }

    fn switch_to(&mut self, fleet: &Fleet, node: usize) {
        self.ports = vec![
            ("binary", fleet.node_addresses[node].clients),
            ("admin", fleet.node_addresses[node].admin),
        ];
    }

    fn port(&self, name: &str) -> Option<SocketAddr> {
        self.ports.iter().find(|(known, _)| *known == name).map(|(_, address)| *address)
    }

    /// A command that finds the server and the token by its variables.
    fn command(&self, line: &str) -> Command {
        let mut command = command_for(self.binary, line.split(' ').filter(|word| !word.is_empty()));
        command.current_dir(&self.directory).env("TOLLKEEPER_TOKEN_FILE", "token");
        for (variable, port) in [("TOLLKEEPER_SERVER", "binary"), ("TOLLKEEPER_ADMIN", "admin")] {
            command.envs(self.port(port).map(|address| (variable, address.to_string())));
        }
        command
    }

    fn steps(&mut self, steps: &str) {
        for step in steps.lines().filter(|step| !step.is_empty() && !step.starts_with('#')) {
            if let Err(why) = self.step(step) {
                self.refusals += &format!(
                    "{step}\n    {}\n",
                    why.lines().next().unwrap_or_default().chars().take(160).collect::<String>()
                );
            }
        }
    }

    /// Repeats a step until its response is complete. Earlier responses are not recorded.
    fn await_answer(&mut self, step: &str, is_complete: impl Fn(&Value) -> bool) {
        eventually(|| self.try_answer(step, &is_complete));
    }

    /// Like [`Self::await_answer`], but sends checks before each attempt. Statistics about recent
    /// checks would otherwise expire on a slow machine.
    fn await_answer_under_load(&mut self, step: &str, is_complete: impl Fn(&Value) -> bool) {
        eventually(|| {
            run(&mut self.command("check idle / user=ann --count 5"));
            self.try_answer(step, &is_complete)
        });
    }

    fn try_answer(
        &mut self,
        step: &str,
        is_complete: impl Fn(&Value) -> bool,
    ) -> Result<(), String> {
        let before = self.found.clone();
        let answer = self.step(step)?;
        if !is_complete(&answer) {
            self.found = before;
            return Err(format!("{step}: {answer}"));
        }
        Ok(())
    }

    /// Returns the last answer of a step, or why it was refused.
    fn step(&mut self, step: &str) -> Result<Value, String> {
        let step = self.ids.iter().fold(step.to_owned(), |step, (name, id)| step.replace(name, id));
        let (subject, answers) = match step.split_once(" |") {
            Some((command, arguments)) => {
                let output = run(&mut self.command(&format!("{command} {arguments} --json")));
                let answers = serde_json::Deserializer::from_str(&output.stdout).into_iter();
                let answers: Vec<Value> = answers.map_while(Result::ok).collect();
                if answers.is_empty() {
                    return Err(output.stderr);
                }
                (format!("command {command}"), answers)
            }
            None => self.request(&step)?,
        };
        for answer in &answers {
            record_fields(&mut self.found, &format!("answer {}{subject}", self.place), "", answer);
            for ((_, id), new) in
                self.ids.iter_mut().zip([&answer["permit"], &answer["reservation"]["id"]])
            {
                *id = new.as_str().unwrap_or(id).to_owned();
            }
        }
        Ok(answers.last().cloned().unwrap_or_default())
    }

    fn request(&mut self, step: &str) -> Result<(String, Vec<Value>), String> {
        let must_fail = step.starts_with('!');
        let mut words = step.trim_start_matches('!').splitn(4, ' ');
        let [port, method, target, body] = [(); 4].map(|()| words.next().unwrap_or_default());
        let authorization = format!("authorization: Bearer {TOKEN}");
        let headers = ["content-type: application/json", &authorization];
        let address = self.port(port).unwrap();
        let send = |target: &str| http::send_request(address, method, target, &headers, body);
        let response = send(target).map_err(|error| error.to_string())?;
        // A batch is answered with 200 even if its first check is refused.
        let failed =
            response.status != 200 || response.body.starts_with(r#"{"reports":[{"error":{"#);
        if failed != must_fail {
            return Err(format!("{} {}", response.status, response.body));
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut subject = format!("{port} {method} {path}");
        let heading = format!("request {}{subject}", self.place);
        // Servers ignore unknown parameters. One that is known changes the answer.
        for (name, _) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            let other = target.replace(&format!("{name}="), &format!("{name}=other"));
            if send(&other).unwrap().body != response.body {
                self.found.add(&heading, format!("?{name}"));
            }
        }
        if must_fail {
            subject = format!("{} to {subject}", response.status);
        } else if !body.is_empty() {
            record_fields(&mut self.found, &heading, "", &serde_json::from_str(body).unwrap());
        }
        // The console responds with HTML, which is recorded as a string.
        let answer = serde_json::from_str(&response.body).unwrap_or(Value::String(response.body));
        Ok((subject, vec![answer]))
    }

    /// Tries each method on each path. No request has a body, so none changes anything.
    fn probe_routes(&mut self, port: &str) {
        let address = self.port(port).unwrap();
        let (_, message) = http::get(address, "/no/such/path").error();
        let listed = message.split_once("there are ").map_or("", |(_, paths)| paths).split(", ");
        let prefix = format!("route {port} ");
        let with_api = |path: &str| path.replace("{api}", "shop").replace("API", "shop");
        for path in listed.chain(UNLISTED_PATHS).map(with_api) {
            for method in ["GET", "HEAD", "POST", "PUT", "DELETE"] {
                if !matches!(
                    http::send_request(address, method, &path, &[], "").unwrap().status,
                    404 | 405
                ) {
                    self.found.add(&format!("{prefix}{path}"), method);
                }
            }
        }
    }

    fn read_metrics(&mut self) -> String {
        let heading =
            if self.place.is_empty() { "metrics of a node" } else { "metrics of a cluster" };
        let page = http::get(self.port("admin").unwrap(), "/metrics").body;
        for line in page.lines() {
            if let Some(metric) = line.strip_prefix("# TYPE ") {
                self.found.add(heading, metric.replace(' ', ":"));
            } else if let Some((name, labels)) =
                line.split_once('{').filter(|_| !line.starts_with('#'))
            {
                for (label, value) in labels.split("\",").filter_map(|pair| pair.split_once("=\""))
                {
                    let value = value.split('"').next().unwrap();
                    self.found.add(
                        heading,
                        match is_among(FREE_LABELS, label) {
                            true => format!("{name}{{{label}}}"),
                            false => format!("{name}{{{label}={value}}}"),
                        },
                    );
                }
            }
        }
        page
    }
}

fn file(name: &str) -> String {
    let path = format!("{}/tests/it/compatibility/surface/{name}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(path).unwrap()
}

/// The steps below a heading of `steps.txt`.
fn section(name: &str) -> String {
    let text = file("steps.txt");
    let (_, rest) = text.split_once(&format!("\n[{name}]\n")).unwrap();
    rest.split("\n[").next().unwrap().to_owned()
}

/// Whether each of these JSON pointers leads to a value other than null.
fn has_parts(answer: &Value, parts: &[&str]) -> bool {
    parts.iter().all(|part| answer.pointer(part).is_some_and(|value| !value.is_null()))
}

fn is_among(words: &str, word: &str) -> bool {
    words.split_whitespace().any(|known| known == word)
}

/// Records the path and type of `value`, and recursively of its contents.
fn record_fields(found: &mut Surface, heading: &str, path: &str, value: &Value) {
    let field = path.rsplit('.').next().unwrap();
    let has_timed_keys = heading.ends_with("/v1/policy/traffic") && is_among(TRAFFIC_MAPS, field);
    let inner = |name: &str| {
        let name = if has_timed_keys { "*" } else { name };
        if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
    };
    let kind = match value {
        _ if is_among(TIMED, field) => "any",
        Value::Null => "any",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "float",
        Value::Number(_) => "integer",
        Value::String(word) => {
            if heading.starts_with("answer") && is_among(ENUMERATED, field) && word.len() <= 16 {
                found.add(heading, format!("{path}={}", word.replace(' ', "_")));
            }
            "string"
        }
        Value::Array(items) => {
            items.iter().for_each(|item| record_fields(found, heading, &format!("{path}[]"), item));
            "array"
        }
        Value::Object(fields) => {
            fields
                .iter()
                .for_each(|(name, value)| record_fields(found, heading, &inner(name), value));
            "object"
        }
    };
    found.add(heading, format!("{path}:{kind}"));
}
