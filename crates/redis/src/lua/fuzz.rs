//! The fuzz target for the Lua sandbox and the libraries that are written in Rust.

use crate::budget::WorkBudget;
use crate::reply::Reply;

use super::{CompileError, Inputs, Script, ScriptHost, run, sha1_hex};

const STEPS: u64 = 200_000;

/// Properties of `cjson`, `struct`, `cmsgpack` and patterns. Each script returns true or a positive
/// number if its property holds.
///
/// `ARGV[1]` is the input. `ARGV[2]` and `ARGV[3]` are the parts before and after its first `|`.
const PROPERTIES: [&str; 4] = [
    "local function same(a, b)
       if type(a) == 'number' then return tostring(a) == tostring(b) or math.abs(a) > 1e308 end
       if type(a) ~= 'table' then return a == b end
       for key, value in pairs(a) do if not same(value, b[key]) then return false end end
       return #a == #b
     end
     local ok, value = pcall(cjson.decode, ARGV[1])
     if not ok then return value:find('at character %d+$') or value:find('UTF%-16') end
     local ok, text = pcall(cjson.encode, value)
     if not ok then return text:find('NaN or Inf') and 1 end
     return same(value, cjson.decode(text))",
    "local format, data = ARGV[2], ARGV[3]
     local values = {pcall(struct.unpack, format, data)}
     pcall(struct.pack, format, data, #data, -1, 0.5, 1e300)
     if not values[1] then return 1 end
     local ends, has_size, size = table.remove(values), pcall(struct.size, format)
     if not has_size then return ends <= #data + 1 end
     return ends == size + 1 and #struct.pack(format, unpack(values, 2)) == size",
    "local ok, value = pcall(cmsgpack.unpack, ARGV[1])
     if not ok then return 1 end
     local packed = cmsgpack.pack(value)
     local ok, again = pcall(cmsgpack.unpack, packed)
     -- As in Redis, a key that lies too deep is packed as nil.
     if not ok then return again:find('index is nil') end
     if type(value) == 'table' then return type(again) == 'table' end
     return value == again or value ~= value",
    "local pattern, text = ARGV[2], ARGV[3]
     pcall(string.gsub, text, pattern, text)
     pcall(function() for _ in text:gmatch(pattern) do end end)
     local ok, first, last = pcall(string.find, text, pattern)
     if not ok or not first then return 1 end
     local ok, replaced = pcall(string.gsub, text, pattern, '%0')
     return first >= 1 and last >= first - 1 and last <= #text and (not ok or replaced == text)",
];

/// A script that checks that the previous script left the globals intact.
const UNCHANGED: &str = "local count = 0
    for _ in pairs(_G) do count = count + 1 end
    return count == 30 and ('a'):rep(2) == 'aa' and math.floor(1.5) == 1 and #math == 0
      and cjson.encode(1 / 3) == '0.33333333333333' and redis.call('x') == 'x'";

/// A host that replies to each command with its last word.
struct Echo(WorkBudget);

impl ScriptHost for Echo {
    fn call(&mut self, words: &[&[u8]]) -> Reply {
        Reply::Bulk(words.last().copied().unwrap_or_default().to_vec())
    }

    fn budget(&mut self) -> &mut WorkBudget {
        &mut self.0
    }

    fn forbid_writes(&mut self) {}
}

/// Checks one property against `input`, or runs `input` as a script. The first byte selects which.
pub(crate) fn lua(input: &[u8]) {
    let Some((choice, input)) = input.split_first() else { return };
    let mut parts = input.splitn(2, |&byte| byte == b'|');
    let arguments = [input, parts.next().unwrap_or_default(), parts.next().unwrap_or_default()];

    let rule = PROPERTIES
        .get(usize::from(*choice) % (PROPERTIES.len() + 1))
        .copied()
        .unwrap_or_else(|| {
            run_script(input, &arguments);
            UNCHANGED
        });
    let result = run_script(rule.as_bytes(), &arguments);
    assert!(matches!(result, None | Some(Ok(Reply::Integer(1..)))), "{result:?}");
}

/// Returns `None` if the script exceeds its budget.
fn run_script(text: &[u8], arguments: &[&[u8]]) -> Option<Result<Reply, CompileError>> {
    let script = Script { hash: &sha1_hex(text), text };
    let mut host = Echo(WorkBudget::with_steps(STEPS));
    let result = run(script, Inputs { keys: &[], arguments }, &mut host);
    host.0.exceeded().is_none().then_some(result)
}
