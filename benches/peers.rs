//! Measures what a decision costs Tollkeeper, and Redis as a rate limiter: CPU time of the server
//! process, kernel included.
//!
//! The servers take turns on core 0, and the load runs on core 1. Each server has a token bucket
//! for each of 100,000 random keys, so large that every check is allowed. Redis runs without
//! persistence, with redis-cell or with a script as users commonly write it (`TOKEN_BUCKET`). What
//! distorts the figures: other work on the machine, and a load that cannot keep a server busy with
//! 1 check in flight.
//!
//! ```text
//! cargo bench --bench peers [-- --rounds 3] [--seconds 4] [--redis-cell libredis_cell.so] [--svg FILE]
//! ```
//! A server that is not installed is skipped. `--svg` also writes the table as a picture.

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

mod common;
#[path = "peers/picture.rs"]
mod picture;

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use common::{Arguments, CONNECTIONS, Server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tollkeeper::load::{LoadPlan, Until};

const KEYS: u64 = 100_000;
/// Stands for the key in a command.
const KEY: &str = "00000000";
const IN_FLIGHT: [usize; 3] = [1, 16, 128];
const WARM_UP: Duration = Duration::from_secs(2);

/// A `CL.THROTTLE` command. After the key come the burst, the units per period, and the period in
/// seconds.
const THROTTLE: [&str; 5] = ["CL.THROTTLE", KEY, "999999", "1000000", "60"];

/// The Lua script for Redis. Its arguments are the bucket's capacity and its refill rate in tokens
/// per second.
const TOKEN_BUCKET: &str = "
local capacity, rate = tonumber(ARGV[1]), tonumber(ARGV[2])
local time = redis.call('TIME')
local now = time[1] + time[2] / 1000000
local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'at')
local tokens = tonumber(bucket[1]) or capacity
local at = tonumber(bucket[2]) or now
tokens = math.min(capacity, tokens + (now - at) * rate)
local allowed = tokens >= 1
if allowed then tokens = tokens - 1 end
redis.call('HSET', KEYS[1], 'tokens', tokens, 'at', now)
redis.call('EXPIRE', KEYS[1], math.ceil(capacity / rate))
return {allowed and 1 or 0, math.floor(tokens)}
";

/// One row of the table.
struct Contender {
    name: String,
    /// The server's command. `ADDRESS` and `PORT` are replaced by those at which it must listen.
    command: Vec<String>,
    asks: Asks,
}

/// The protocol and command in which checks are sent.
#[derive(Clone, Copy)]
enum Asks {
    Tollkeeper,
    Throttle,
    Script,
}

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    let seconds = Duration::from_secs(arguments.number("--seconds").unwrap_or(4));
    let rounds = arguments.number("--rounds").unwrap_or(3).max(1);
    common::pin_load(1);
    let contenders = contenders(&arguments);
    println!("CPU time of a decision in µs, median of {rounds}; {CONNECTIONS} connections");
    println!("{:>10} {:>10} {:>10}   server", "1 at once", "16", "128");
    let mut rows: Vec<[Vec<f64>; IN_FLIGHT.len()]> =
        contenders.iter().map(|_| Default::default()).collect();
    for _ in 0..rounds {
        for (place, in_flight) in IN_FLIGHT.into_iter().enumerate() {
            for (contender, row) in contenders.iter().zip(&mut rows) {
                row[place].push(contender.measure(in_flight, seconds));
            }
        }
    }
    let mut table = Vec::new();
    for (contender, row) in contenders.into_iter().zip(rows) {
        let [one, few, many] = row.map(|figures| common::spread(figures.into_iter())[1]);
        println!("{one:>10.2} {few:>10.2} {many:>10.2}   {}", contender.name);
        table.push((contender.name, [one, few, many]));
    }
    if let Some(path) = arguments.after("--svg") {
        std::fs::write(path, picture::draw(&table)).expect("writing the picture");
    }
}

fn contenders(arguments: &Arguments) -> Vec<Contender> {
    let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let [binary] = arguments.binaries()[..] else { panic!("--against is for other benches") };
    let serve = format!("{binary} serve --workers 1 --admin 127.0.0.1:0");
    let mut contenders = vec![
        Contender {
            name: "Tollkeeper".into(),
            command: words(&format!("{serve} --listen ADDRESS")),
            asks: Asks::Tollkeeper,
        },
        Contender {
            name: "Tollkeeper, asked by a Redis client".into(),
            command: words(&format!("{serve} --listen 127.0.0.1:0 --resp ADDRESS")),
            asks: Asks::Throttle,
        },
    ];
    for program in ["redis-server", "valkey-server"] {
        let Some(version) = version(program) else {
            println!("SKIPPED {program}: not installed");
            continue;
        };
        let serve = format!("{program} --bind 127.0.0.1 --port PORT --appendonly no --save");
        let serve = [words(&serve), vec![String::new()]].concat();
        if let Some(module) = arguments.after("--redis-cell") {
            contenders.push(Contender {
                name: format!("{version} with redis-cell"),
                command: [serve.clone(), words(&format!("--loadmodule {module}"))].concat(),
                asks: Asks::Throttle,
            });
        }
        let name = format!("{version} with a Lua script");
        contenders.push(Contender { name, command: serve, asks: Asks::Script });
    }
    contenders
}

/// A program's name and version, for example `Redis 7.0.15`.
fn version(program: &str) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = text.split_whitespace().find_map(|word| word.strip_prefix("v="))?;
    let name = if program.starts_with("redis") { "Redis" } else { "Valkey" };
    Some(format!("{name} {version}"))
}

impl Contender {
    /// Starts the server, warms it up, and returns the CPU time of a decision in microseconds.
    fn measure(&self, in_flight: usize, seconds: Duration) -> f64 {
        let [[address]] = common::free_addresses();
        let (place, port) = (address.to_string(), address.port().to_string());
        let command = self.command.iter().map(|word| match word.as_str() {
            "ADDRESS" => place.as_str(),
            "PORT" => port.as_str(),
            word => word,
        });
        let server = Server::start(command, address).pin(0);
        let send = |span: Duration| match self.asks {
            Asks::Tollkeeper => {
                let load = common::checks(&[address], in_flight, KEYS);
                common::send(LoadPlan { until: Until::Elapsed(span), ..load }).answers()
            }
            Asks::Throttle => send_commands(address, &THROTTLE, "*5\r\n:0\r\n", in_flight, span),
            Asks::Script => {
                let sha = load_script(address);
                let command = ["EVALSHA", &sha, "1", KEY, "1000000", "16667"];
                send_commands(address, &command, "*2\r\n:1\r\n", in_flight, span)
            }
        };
        send(WARM_UP);
        let cpu = || server.cpu().iter().sum::<f64>();
        let before = cpu();
        let answers = send(seconds);
        (cpu() - before) * 1e6 / answers as f64
    }
}

/// A command as Redis clients write it.
fn encode(words: &[&str]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", words.len());
    for word in words {
        out += &format!("${}\r\n{word}\r\n", word.len());
    }
    out.into_bytes()
}

fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(future)
}

/// Loads the script into Redis. Returns its hash, by which commands call it.
fn load_script(address: SocketAddr) -> String {
    run(async {
        let mut stream = TcpStream::connect(address).await.expect("a connection");
        let load = encode(&["SCRIPT", "LOAD", TOKEN_BUCKET]);
        stream.write_all(&load).await.expect("a connection");
        // `$40`, the hash, and the ends of both lines.
        let mut reply = [0; 47];
        stream.read_exact(&mut reply).await.expect("a reply");
        String::from_utf8_lossy(&reply[5..45]).into_owned()
    })
}

/// Sends a command for random keys on all connections, `in_flight` at a time on each, and returns
/// how many were answered. `allowed` is how each reply must begin.
fn send_commands(
    address: SocketAddr,
    command: &[&str],
    allowed: &'static str,
    in_flight: usize,
    span: Duration,
) -> u64 {
    let command = encode(command);
    run(async {
        let ends_at = Instant::now() + span;
        let clients: Vec<_> = (0..CONNECTIONS as u64)
            .map(|seed| {
                let client = Client { command: command.clone(), allowed, random: seed + 1 };
                tokio::spawn(client.run(address, in_flight, ends_at))
            })
            .collect();
        let mut answers = 0;
        for client in clients {
            answers += client.await.expect("every check must be allowed");
        }
        answers
    })
}

struct Client {
    command: Vec<u8>,
    allowed: &'static str,
    random: u64,
}

impl Client {
    async fn run(mut self, address: SocketAddr, in_flight: usize, ends_at: Instant) -> u64 {
        let mut stream = TcpStream::connect(address).await.expect("a connection");
        stream.set_nodelay(true).expect("a socket option");
        let (mut input, mut out) = (vec![0; 64 * 1024], Vec::new());
        let (mut held, mut answers, mut free, mut waiting) = (0, 0, in_flight, 0);
        loop {
            out.clear();
            if Instant::now() < ends_at {
                (0..free).for_each(|_| self.push_command(&mut out));
                waiting += free;
            }
            if waiting == 0 {
                return answers;
            }
            stream.write_all(&out).await.expect("a connection");
            held += stream.read(&mut input[held..]).await.expect("a connection");
            let mut done = 0;
            free = 0;
            while let Some(bytes) = self.reply_bytes(&input[done..held]) {
                done += bytes;
                free += 1;
            }
            waiting -= free;
            answers += free as u64;
            input.copy_within(done..held, 0);
            held -= done;
        }
    }

    /// The length of the reply at the front of `input`, once all its lines are there.
    fn reply_bytes(&self, input: &[u8]) -> Option<usize> {
        let allowed = self.allowed.as_bytes();
        let begins = input.len().min(allowed.len());
        assert_eq!(input[..begins], allowed[..begins], "{}", String::from_utf8_lossy(input));
        // `*5` is followed by five lines of one number each.
        let lines = 1 + usize::from(allowed[1] - b'0');
        let ends = input.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
        ends.map(|(place, _)| place + 1).nth(lines - 1)
    }

    fn push_command(&mut self, out: &mut Vec<u8>) {
        // SplitMix64, as published by Steele, Lea and Flood.
        self.random = self.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        let key = format!("{:08}", (mixed ^ (mixed >> 31)) % KEYS);
        let place = self.command.windows(KEY.len()).position(|part| part == KEY.as_bytes());
        let from = out.len() + place.expect("a command with a key");
        out.extend_from_slice(&self.command);
        out[from..from + KEY.len()].copy_from_slice(key.as_bytes());
    }
}
