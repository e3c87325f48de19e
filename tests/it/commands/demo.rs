//! Tests `tollkeeper demo`, including failover and cleanup.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::json;
use tollkeeper_testkit::{
    Directory, WAIT_TIMEOUT, command, eventually, http, report_skipped, run, until,
};

struct Demo {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    printed: Vec<String>,
    temporary: Directory,
}

impl Demo {
    fn spawn(name: &str, flags: &[&str]) -> Self {
        let temporary = Directory::new(&format!("demo-{name}"));
        let mut demo = command([&["demo"], flags].concat());
        demo.env("TMPDIR", &temporary.0).env("TOLLKEEPER_TLS", "/meant/for/another/server");
        demo.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = demo.spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, output, printed: Vec::new(), temporary }
    }

    /// Reads up to the next line with this text. The demo prints every few seconds.
    fn read_to(&mut self, text: &str) -> String {
        let began = Instant::now();
        while let Some(line) = self.output.next().filter(|_| began.elapsed() < WAIT_TIMEOUT) {
            let line = line.unwrap();
            self.printed.push(line.clone());
            if line.contains(text) {
                return line;
            }
        }
        panic!("no `{text}` in:\n{}", self.printed.join("\n"));
    }

    /// Reads figures until they meet a condition.
    fn read_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        until(what, || {
            self.read_to("greedy ");
            holds(self)
        });
    }

    /// The words of the latest row of a node or a customer.
    fn row(&self, first: &str) -> Vec<&str> {
        let line = self.printed.iter().rfind(|line| line.starts_with(&format!("{first}  ")));
        line.expect(first).split_whitespace().collect()
    }

    /// A customer's allowed and denied requests, and the maximum in ten seconds.
    fn counts(&self, customer: &str) -> [u64; 3] {
        [1, 2, 3].map(|column| self.row(customer)[column].parse().unwrap())
    }

    fn admin(&self, node: &str) -> SocketAddr {
        self.row(node)[3].trim_start_matches("http://").parse().unwrap()
    }

    fn press(&mut self, key: u8) {
        self.process.stdin.as_mut().unwrap().write_all(&[key]).unwrap();
    }

    /// Runs the suggested command line that contains this text. Returns `None` if its binary is
    /// missing.
    fn paste(&self, text: &str) -> Option<String> {
        let line = self.printed.iter().find(|line| line.starts_with("  ") && line.contains(text));
        let output = run(Command::new("sh").env("no_proxy", "*").args(["-c", line.expect(text)]));
        if output.code == 127 {
            report_skipped(output.stderr.trim());
            return None;
        }
        Some(output.stdout + &output.stderr)
    }

    /// How many processes name the temporary directory, and how many files it has.
    fn remains(&self) -> (usize, usize) {
        let directory = format!("{}/", self.temporary.0.display());
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let commands =
            processes.flat_map(|entry| std::fs::read_to_string(entry.path().join("cmdline")));
        let nodes = commands.filter(|command| command.contains(&directory)).count();
        (nodes, std::fs::read_dir(&self.temporary.0).unwrap().count())
    }

    fn await_clean_end(&mut self) {
        self.printed.extend(self.output.by_ref().map(Result::unwrap));
        assert!(self.process.wait().unwrap().success());
        assert_eq!(self.remains(), (0, 0));
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// What a node says that a customer has used of the plan.
fn plan_used(admin: SocketAddr, customer: &str) -> u64 {
    let peek = json!({ "api": "shop", "method": "GET", "path": "/search", "cost": 0, "attributes": { "customer": customer } });
    eventually(|| {
        let answer = http::post(admin, "/v1/peek", &peek.to_string()).json();
        let plan =
            answer["limits"].as_array().into_iter().flatten().find(|limit| limit["name"] == "plan");
        plan.map(|plan| 100_000 - plan["remaining"].as_u64().unwrap()).ok_or(answer.to_string())
    })
}

#[test]
fn the_limit_holds_and_the_counts_agree_through_a_kill_of_the_leader() {
    let mut demo = Demo::spawn("kill", &[]);
    demo.read_until("a denial", |demo| demo.counts("greedy")[1] > 0);
    let pids = ["1", "2", "3"].map(|node| demo.row(node)[2].to_owned());

    demo.press(b'k');
    let failover = demo.read_to("The failover took");
    let killed = failover.split(' ').nth(1).unwrap();
    let before = demo.counts("greedy")[0];
    demo.read_until("the node's return, and the next window", |demo| {
        ["follower", "leader"].contains(&demo.row(killed)[1]) && demo.counts("greedy")[0] > before
    });
    assert!(!pids.iter().any(|pid| pid == demo.row(killed)[2]));

    // The node that was killed has all charges that the demo has printed, and none that it will not.
    let admin = demo.admin(killed);
    until("the node has caught up", || plan_used(admin, "bob") >= demo.counts("bob")[0]);
    let used = plan_used(admin, "bob");
    demo.press(b'q');
    demo.await_clean_end();
    assert!(used <= demo.counts("bob")[0] + 1, "only one request is under way");

    let mut sum = 0;
    for customer in ["ada", "bob", "greedy"] {
        let [allowed, denied, busiest] = demo.counts(customer);
        assert!(demo.row(customer).join(" ").contains(&format!("plan {allowed} of 100000")));
        assert_eq!(denied > 0, customer == "greedy");
        assert!((1..=50).contains(&busiest));
        sum += allowed;
    }
    let verdict =
        format!("The limit of 50 in 10 s holds. Callers and cluster both count {sum} requests.");
    assert!(demo.printed.contains(&verdict), "{:#?}", demo.printed);
}

#[test]
fn demos_run_side_by_side_and_no_signal_leaves_a_node_or_a_file() {
    for (signal, kill) in
        [(Signal::INT, kill_process as fn(_, _) -> _), (Signal::TERM, kill_process_group)]
    {
        let [mut stopped, mut killed] = ["stopped", "killed"].map(|name| Demo::spawn(name, &[]));
        for demo in [&mut stopped, &mut killed] {
            demo.read_to("The limit");
            assert_eq!(demo.remains(), (3, 1));
        }
        assert_ne!(stopped.admin("1"), killed.admin("1"));

        kill(Pid::from_child(&killed.process), Signal::KILL).unwrap();
        until("the nodes have cleaned up", || killed.remains() == (0, 0));
        assert_eq!(stopped.remains(), (3, 1));

        kill(Pid::from_child(&stopped.process), signal).unwrap();
        stopped.await_clean_end();
    }
}

#[test]
fn the_customers_and_the_example_commands_fit_the_users_policy() {
    let directory = Directory::new("demo-policy-file");
    let policy = "schema = 1
        [api.blog]
        tiers = ['free', 'pro']
        subject.account = ['api_key']
        deny = [{ when = { account = false }, status = 401 }, { when = 'GET /admin' }]
        [api.blog.limit.posts]
        on = \"PUT /v{n}/it's/:id\"
        per = ['account', 'ip']
        meter = 'new_words'
        sliding.tier = { free = '3/day', pro = '9/day' }
        when_unavailable = 'deny'";
    let mut demo = Demo::spawn("policy", &["--policy", &directory.write("blog.toml", policy)]);
    demo.read_until("denials", |demo| demo.counts("bob")[1] > 0 && demo.counts("greedy")[1] > 0);
    assert_eq!([demo.counts("bob")[0], demo.counts("greedy")[0]], [3, 3]);

    // All three lines are denied once one of them has used the quota up.
    for (line, denial) in [(" check ", "deny posts"), ("curl ", " 429 "), ("redis-cli ", "\n429\n")]
    {
        eventually(|| match demo.paste(line) {
            Some(answer) if !answer.contains(denial) => {
                assert!(
                    line == " check "
                        || !answer.contains("200 OK") && !answer.contains("\nallow\n")
                );
                Err(answer)
            }
            _ => Ok(()),
        });
    }
}

#[test]
fn a_demo_that_cannot_start_says_why_and_only_a_demos_directory_is_removed() {
    let directory = Directory::new("demo-errors");
    let wrong =
        directory.write("wrong.toml", "schema = 1\n[api.a.limit.b]\nsliding = '1/fortnight'");
    let path = directory.0.to_str().unwrap();
    for (flags, expected_error) in [
        (["--policy", &wrong], "fortnight"),
        (["--for", "1s"], "TMPDIR"),
        (["--remove", path], "not the directory of a demo"),
    ] {
        let output = run(command(["demo"]).args(flags).env("TMPDIR", directory.0.join("missing")));
        assert!(output.code == 2 && output.stderr.contains(expected_error), "{output:?}");
    }
    assert!(std::fs::exists(wrong).unwrap());
}
