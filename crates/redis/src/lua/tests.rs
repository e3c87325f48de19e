//! Tests of the Lua sandbox against a fake host: compatibility, isolation between scripts, and
//! budgets. The expected replies are those of redis-server 7.0.15.

use super::{Inputs, Script, ScriptHost, compile, interpreter, run, sha1_hex};
use crate::budget::{ExceededResource, WorkBudget};
use crate::reply::{Reply, Version};

/// A script, and after `=>` its reply in RESP2, with blanks for line ends. `@N` stands for Redis'
/// words about the script and its line.
const REPLIES: &str = include_str!("tests/replies.txt");

const TOKEN_BUCKET: &str = "
    local rate, most, now = tonumber(ARGV[2]), 100, 1798234972.25
    local state = redis.call('hmget', KEYS[1], 'tokens', 'at')
    local tokens = math.min(most, tonumber(state[1]) + (now - state[2]) * rate) - 1
    redis.call('hset', KEYS[1], 'tokens', tokens, 'at', now)
    return {math.floor(tokens), tostring(tokens)}";

struct Fake {
    budget: WorkBudget,
    is_read_only: bool,
}

impl ScriptHost for Fake {
    fn call(&mut self, words: &[&[u8]]) -> Reply {
        let bulk = |text: &str| Reply::Bulk(text.into());
        match words[0] {
            b"echo" => Reply::Bulk(words[1].to_vec()),
            b"ping" => Reply::Status(b"PONG"[..].into()),
            b"get" => Reply::Null,
            b"incrby" => Reply::Error("ERR value is not an integer or out of range".into()),
            b"hmget" => Reply::Array(vec![bulk("12.25"), bulk("1798234971.5")]),
            b"hgetall" => Reply::Map(vec![bulk("f"), bulk("v")]),
            b"smembers" => Reply::Set(vec![bulk("m")]),
            b"zscore" => Reply::Double(0.1),
            b"zrange" => Reply::Pairs(vec![bulk("m"), Reply::Double(1.5)]),
            _ => Reply::Integer(1),
        }
    }

    fn budget(&mut self) -> &mut WorkBudget {
        &mut self.budget
    }

    fn forbid_writes(&mut self) {
        self.is_read_only = true;
    }
}

fn run_as(script: Script<'_>, budget: WorkBudget) -> (String, Fake) {
    let mut world = Fake { budget, is_read_only: false };
    let result = run(script, Inputs { keys: &[b"k"], arguments: &[b"a", b"2"] }, &mut world);
    let mut out = Vec::new();
    result
        .unwrap_or_else(|error| Reply::Error(error.to_string().into()))
        .write(Version::Resp2, &mut out);
    let location = format!("script: {}, on @user_script:", script.hash.escape_ascii());
    let text = out.escape_ascii().to_string().replace("\\r\\n", " ").replace(&location, "@");
    (text.replace("\\'", "'").replace("\\\"", "\"").trim_end().to_owned(), world)
}

fn run_with(text: &str, budget: WorkBudget) -> (String, Fake) {
    run_as(Script { hash: &sha1_hex(text.as_bytes()), text: text.as_bytes() }, budget)
}

fn reply(text: &str) -> String {
    let (reply, world) = run_with(text, WorkBudget::with_steps(5_000_000));
    assert_eq!(world.budget.exceeded(), None, "{text}");
    reply
}

fn bytes() -> usize {
    interpreter::with_interpreter(|interpreter| interpreter.bytes())
}

#[test]
fn scripts_reply_as_in_redis() {
    for line in REPLIES.lines() {
        let (script, expected) = line.split_once(" => ").unwrap();
        assert_eq!(reply(&script.replace('¶', "\n")), expected, "{script}");
    }
}

#[test]
fn replies_of_commands_have_the_form_of_the_chosen_protocol() {
    let all = "local hash, set = redis.call('hgetall'), redis.call('smembers')
               local score, range = redis.call('zscore'), redis.call('zrange')";
    assert_eq!(
        reply(&format!("{all} return {{hash, set, score, range}}")),
        "*4 *2 $1 f $1 v *1 $1 m $19 0.10000000000000001 *2 $1 m $3 1.5"
    );
    let three = "return {hash.map.f, set.set.m, score.double * 10, range[1][2].double * 2}";
    assert_eq!(reply(&format!("redis.setresp(3) {all} {three}")), "*4 $1 v :1 :1 :3");
    assert_eq!(reply("return server.call('ping')"), "+PONG");
}

#[test]
fn a_flag_forbids_writes_at_each_run() {
    for (text, is_read_only) in [("#!lua flags=no-writes\n", true), ("#!lua\n", false)].repeat(2) {
        assert_eq!(run_with(text, WorkBudget::fast()).1.is_read_only, is_read_only);
    }
}

#[test]
fn what_leads_out_of_the_sandbox_does_not_exist() {
    let names = "os io debug package require module dofile loadfile load loadstring print getfenv \
                 setfenv newproxy collectgarbage gcinfo coroutine";
    for name in names.split(' ') {
        assert!(reply(&format!("return {name}")).contains("nonexistent global"), "{name}");
    }
    assert_eq!(reply("return {string.dump == nil, ('').dump == nil}"), "*2 :1 :1");
    assert!(reply("\x1bLuaQ\0").ends_with("unexpected symbol near 'char(27)'"));
}

#[test]
fn a_script_leaves_nothing_to_the_next() {
    let walk = "local seen, texts = {}, {}
        local function walk(name, value)
          texts[#texts + 1] = name .. type(value)
          if type(value) ~= 'table' or seen[value] or value == KEYS or value == ARGV then return end
          seen[value] = true
          for key, inner in pairs(value) do walk(name .. key, inner) end
          walk(name .. '^', getmetatable(value))
          walk(name .. '*', (select(2, pairs(value))))
          CHANGE
        end
        walk('', _G) walk('\"', getmetatable(''))
        table.sort(texts)
        return {redis.sha1hex(table.concat(texts)), cjson.encode(1 / 3), redis.call('get'), KEYS,
                (pcall(cjson.encode, {[99] = 1}))}";
    let change = "local key = next(value) or 'x'
        pcall(function() value[key] = 1 end) pcall(function() value.x = 1 end)
        pcall(rawset, value, key, 1) pcall(setmetatable, value, {}) pcall(table.insert, value, 1)
        pcall(table.insert, value, 1, 1) pcall(table.remove, value) pcall(table.sort, value)
        KEYS[2] = 'x' redis.setresp(3)
        cjson.encode_number_precision(3) cjson.encode_sparse_array(true)";
    let before = reply(&walk.replace("CHANGE", ""));
    assert!(before.ends_with("0.33333333333333 $-1 *1 $1 k $-1"), "{before}");
    let changed = reply(&walk.replace("CHANGE", change));
    assert!(changed.ends_with(" 0.333"), "{changed}");
    assert_eq!(reply(&walk.replace("CHANGE", "")), before);
}

/// Limiters make members of sorted sets unique with it.
#[test]
fn random_numbers_differ_between_scripts_even_after_a_seed() {
    let draw = || {
        reply("math.randomseed(1)");
        reply("return {math.random(1e9), math.random(1e9)}")
    };
    assert_ne!(draw(), draw());
}

#[test]
fn endless_scripts_end_and_cannot_catch_that() {
    use ExceededResource::{Memory, Steps};
    let endless = [
        (Steps, "while true do end"),
        (Steps, "local function f() return f() end f()"),
        (Steps, "local function f() pcall(f) pcall(f) end f()"),
        (Steps, "xpcall(error, function() while true do end end)"),
        (Steps, "local function f() while true do end end xpcall(f, f)"),
        (Steps, "return setmetatable({}, {__index = function() while true do end end}).x"),
        (Steps, "table.sort({1, 2}, function() while true do end end)"),
        (Steps, "table.sort({unpack({('ab'):rep(3000):byte(1, -1)})})"),
        (Steps, "string.gsub('a', 'a', function() while true do end end)"),
        (Steps, "while true do string.rep('', 2e9) end"),
        (Steps, "while true do redis.pcall('get', 'k') end"),
        (Steps, "while true do unpack({}, 1, 7000) end"),
        (Steps, "while true do string.format('%99.99f', 1e308) end"),
        (Steps, "string.find(('a'):rep(300), ('a*'):rep(9) .. 'b')"),
        (Steps, "string.find(('a'):rep(1e5), ('a'):rep(5e4) .. 'b', 1, true)"),
        (Steps, "string.find(('('):rep(1e5), '%b()')"),
        (Steps, "table.insert({}, -2^31 + 1, 1)"),
        (Steps, "local t = {} while true do t = {t} end"),
        (Steps, "local t = {} for i = 1, 99 do t = {t, t} end cjson.encode(t)"),
        (Steps, "local t = {} for i = 1, 99 do t = {t, t, t, t} end cmsgpack.pack(t)"),
        (Steps, "cjson.encode_sparse_array(false, 0) cjson.encode({[2e9] = 1})"),
        // Lua hashes only some bytes of a long string.
        (Steps, "local t, s = {}, ('x'):rep(4e3) for i = 1e5, 1e6 do t[i] = i .. s end"),
        (Memory, "string.rep('x', 1e9)"),
        (
            Memory,
            "local s = ('x'):rep(1e5) s = s..s..s..s..s..s..s..s..s s = s..s..s..s..s..s..s..s..s..s",
        ),
    ];
    for (part, text) in endless {
        for text in [text.to_owned(), format!("pcall(function() {text} end) redis.call('x')")] {
            let budget = run_with(&text, WorkBudget::with_steps(200_000)).1.budget;
            assert_eq!(budget.exceeded(), Some(part), "{text}");
            assert!(run_with(&text, WorkBudget::fast()).1.budget.exceeded().is_some(), "{text}");
            let (reply, world) = run_with(TOKEN_BUCKET, WorkBudget::fast());
            assert_eq!((&*reply, world.budget.exceeded()), ("*2 :12 $5 12.75", None), "{text}");
        }
    }
}

#[test]
fn memory_is_limited_wherever_it_lies_and_is_given_back() {
    let hungry = [
        "local s = 'x' while true do pcall(function() s = s .. s end) end",
        "local t = {} for i = 1, 1e9 do t[i] = i end",
        "while true do redis.call('set', 'k', big) end",
        "local t = {} for i = 1, 999 do t[i] = big end return t",
        "local t = {} t[1], t[2], t[3] = big, t, t return t",
        "local t = {} for i = 1, 999 do t[i] = big end table.concat(t)",
        "local t = {} for i = 1, 999 do t[i] = big end cjson.encode(t)",
        "big:gsub('', big)",
        "local s = big:rep(3) .. 'y' local function f() s:gsub('y', f) end f()",
        "cjson.decode('[' .. ('{},'):rep(2e5) .. '1]')",
    ];
    for text in hungry {
        let text = format!("local big = ('x'):rep(1e5) {text}");
        let budget = run_with(&text, WorkBudget::with_steps(u64::MAX)).1.budget;
        assert_eq!(budget.exceeded(), Some(ExceededResource::Memory), "{text}");
        assert!(bytes() < 400_000, "{text}: {}", bytes());
    }
    assert_eq!(
        reply("local s = ('x'):rep(1e5) for i = 1, 200 do s = s:sub(2) end return #s"),
        ":99800"
    );
}

/// A test's thread has as much stack as one of the server.
#[test]
fn deep_nesting_is_an_error() {
    let deep = [
        ("C stack overflow", "local function f() string.gsub('a', 'a', f) end f()".to_owned()),
        ("C stack overflow", "tostring(setmetatable({}, {__tostring = tostring}))".to_owned()),
        ("too many syntax levels", format!("return {}", "(".repeat(9_999))),
        ("pattern too complex", "string.find(('a'):rep(1e5), ('a?'):rep(1e5))".to_owned()),
        ("too many results to unpack", "unpack({}, -2^31, 2^31 - 1)".to_owned()),
        ("Too many nested", "cmsgpack.unpack(('\\145'):rep(1e5))".to_owned()),
        ("reached lua stack limit", "local t = {} t[1] = t return t".to_owned()),
        ("reached lua stack limit", "local t = {} t.map = t return t".to_owned()),
    ];
    for (error, text) in deep {
        assert!(reply(&text).contains(error), "{}", reply(&text));
    }
    for json in ["cjson.encode(t)", "cjson.decode(('{\"a\":'):rep(2000))"] {
        let text = format!(
            "local t, depth = {{}}, 0 t.t = t
             local function f() depth = depth + 1 if depth > 60 then {json} end ('a'):gsub('a', f) end f()"
        );
        assert!(reply(&text).contains("(201)"), "{}", reply(&text));
    }
}

#[test]
fn a_long_script_fits_the_quick_budget_and_is_compiled_once() {
    let text = "-- A line of a long script.\nif KEYS[9] then return {1, 'x'} end\n".repeat(180)
        + TOKEN_BUCKET;
    let hash = &sha1_hex(text.as_bytes());
    let (first, world) = run_as(Script { hash, text: text.as_bytes() }, WorkBudget::fast());
    assert_eq!((&*first, world.budget.exceeded()), ("*2 :12 $5 12.75", None));
    let (second, world) = run_as(Script { hash, text: b"" }, WorkBudget::fast());
    assert_eq!(second, first);
    assert!(world.budget.spent() < 2_000, "{}", world.budget.spent());
}

#[test]
fn a_script_that_was_not_compiled_whole_is_not_kept() {
    let text = (0..9_000).map(|number| format!("x = {number} ")).collect::<String>();
    let text = format!("local x {text} return x");
    let script = Script { hash: &sha1_hex(text.as_bytes()), text: text.as_bytes() };
    let mut budget = WorkBudget::fast();
    assert!(compile(script, &mut budget).is_err() && budget.exceeded().is_some());
    assert_eq!(reply(&text), ":8999");
}

#[test]
fn neither_scripts_nor_garbage_pile_up() {
    for number in (0..1_500).chain(0..9) {
        let padding = "x".repeat(if number % 2 == 0 { 5_000 } else { 0 });
        let text = format!("local t = {{'{number}{padding}'}} return {number}");
        assert_eq!(reply(&text), format!(":{number}"));
        assert!(reply(&format!("{text} (")).contains("Error compiling"));
        assert!(bytes() < 2_500_000, "{}", bytes());
    }
}

#[test]
fn the_clock_is_read_more_often_beside_large_values() {
    let meter = super::meter::MemoryMeter::default();
    meter.begin(256 << 10);
    let intervals =
        [100, 1_000, 8 << 10, 4 << 10, 200 << 10].map(|bytes| meter.record_value_size(bytes));
    assert_eq!(intervals, [None, None, Some(16), None, Some(1)]);
}
