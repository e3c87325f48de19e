"""Runs generated Lua scripts on redis-server and on Tollkeeper, and compares each reply.

$CALLS is the number of scripts in each of RESP2 and RESP3, and $SEED chooses others.
"""
import os
import random
import re

from servers import Tollkeeper
from twins import Connection, clock, compare, finish, reference

CALLS = int(os.environ.get("CALLS", "10000"))
dice = random.Random(int(os.environ.get("SEED", "39")))

# `<name>` stands for one of the choices of that rule. Two blanks or a line's end separate them.
RULES = {
    "int": "0  1  1  2  3  -1  -2  5  10",
    "literal": """<int>  <int>  0.5  0.1  -3.9  255  1e3  1e-5  1e14  1e15  1e17  1e100  0xff  2^31  2^32  2^53  (1/3)
        1798234971.951234  1798234971951  1798234971951234  n  tonumber(ARGV[1])  #KEYS""",
    "number": """<literal>  <literal>  (<number> + <number>)  (<number> - <number>)  (<number> * <number>)  (<number> / <number>)
        (<number> % <number>)  (<number> ^ <int>)  (- <number>)  (ARGV[1] * <number>)  ('<int>' + <number>)  #(<string>)  #(<list>)
        math.floor(<number>)  math.ceil(<number>)  math.abs(<number>)  math.sqrt(<number>)  math.fmod(<number>, <number>)
        math.min(<number>, <number>)  math.max(<number>, <number>, <number>)  math.pow(<number>, <int>)  math.modf(<number>)
        math.huge  math.log(<number>)  string.len(<string>)  (<boolean> and <number> or <number>)  select('#', <values>)
        table.getn(<list>)  bit.<bits>(<number>, <number>)  bit.bnot(<number>)  bit.tobit(<number>)  bit.bswap(<number>)
        struct.size(<layout>)  redis.call('incrby', KEYS[1], <int>)""",
    "bits": "band  bor  bxor  lshift  rshift  arshift  rol  ror",
    "text": r"""''  'a'  'abc'  'Hello, World'  '10'  '-1.5e3'  '0x1F'  ' 7 '  'user:42:/v1'  'a=1,b=22'  '(x(y))'  'a\0b'  '\255\n"/'
        s  KEYS[1]  ARGV[1]  ARGV[2]""",
    "string": """<text>  <text>  (<string> .. <string>)  (<string> .. <number>)  (<number> .. '')  tostring(<scalar>)  type(<value>)
        string.sub(<string>, <int>, <int>)  (<string>):sub(<int>)  (<string>):upper()  (<string>):lower()  (<string>):reverse()
        string.rep(<string>, <int>)  string.char(65, <int>)  string.format('%<flags><conversion>', <number>)
        string.format('%<flags><conversion>|%s', <number>, <string>)  string.format('%<flags>s %q%%', <string>, <string>)
        (string.gsub(<string>, <pattern>, <replacement>))  table.concat(<list>, <text>)  table.concat(<list>, ',', <int>, <int>)
        cjson.encode(<value>)  cjson.encode(<table>)  bit.tohex(<number>)  bit.tohex(<number>, <int>)  redis.sha1hex(<string>)
        <packed>  cmsgpack.pack(<values>)""",
    "flags": "-  5  05  +  .0  .3  .9  .17  10.2  -8  #  1",
    "conversion": "d  d  i  f  f  g  g  e  x  X  o  u  G  s",
    "pattern": "'<piece>'  '<piece><piece>'  '^<piece><piece>'  '<piece>$'  '(<piece>)<piece>'  '(<piece>)<piece>(<piece>)'",
    "piece": """<class>  <class>+  <class>+  <class>*  <class>-  <class>?  <class>+  <class>*  ()  %b()  %f[%w]  %1  <broken>""",
    "broken": "%  [a  (  )  %b  a  b",
    "class": ".  .  a  l  :  =  %d  %a  %w  %s  %p  %x  %u  %S  %z  %.  [a-c]  [^:,]  [%d.]  []]",
    "replacement": "'x'  ''  '%0%0'  '[%1]'  '%2'  '%%'  '-', 1  {a = 1, b = false}  string.upper  function(a, b) return b end",
    "layout": "'<field>'  '<order><field><field>'  '<order><field><field><field>'",
    "order": "<  >  !4  !  <!2",
    "field": "b  B  h  H  i  I  l  L  i3  I8  d  d  f  x  T",
    "packed": """struct.pack(<layout>, <number>, <number>, <number>)  struct.pack('Bc0I', #s, s, ARGV[1])
        struct.pack('sc2', <string>, <string>)""",
    "json": r"""<atom>  <atom>  [<json>, <json>]  []  {}  {"a": <json>}  {"a":<json>,"b":[<json>]}  [<json>,]  {"a" <json>}""",
    "atom": r"""1  -0.5  1e3  12345678901234567890  1798234971.951234  true  false  null  "x"  ""  "\u00e9\n\/"  "\ud83d\ude00"
        1  2  "y"  01  0x10  nan  "\x"  tru""",
    "boolean": """true  false  (<number> < <number>)  (<number> >= <number>)  (<string> <= <string>)  (<value> == <value>)
        (not <value>)  (<value> ~= nil)  rawequal(<scalar>, <scalar>)""",
    "list": """{}  {1, 2, 3}  {'b', 'a', 'c'}  KEYS  ARGV  {<number>, <string>}  {<number>, <number>, <number>}
        {string.byte(<string>, 1, <int>)}  {string.match(<string>, <pattern>)}""",
    "table": """<list>  {<values>}  {<value>, <value>}  {a = <value>}  {a = <value>, b = <value>}  {1, nil, 3}  {[<int>] = <scalar>}
        {[20] = 1}  {1, x = 2}""",
    "scalar": "<number>  <number>  <string>  <string>  <boolean>  nil  tonumber(<string>)  tonumber(<string>, 16)",
    "value": """<scalar>  <scalar>  <scalar>  <table>  (<values>)  cjson.decode([=[<json>]=])  cjson.decode(cjson.encode(<table>))
        redis.call(<command>)  redis.pcall(<command>)  (<table>)[<int>]  cjson.null""",
    "values": """<value>  <value>, <value>  unpack(<list>)  unpack(<table>, <int>, <int>)  string.find(<string>, <pattern>)
        string.find(<string>, <text>, <int>, true)  string.match(<string>, <pattern>, <int>)  select(<int>, <values>)
        string.gsub(<string>, <pattern>, <replacement>)  struct.unpack(<layout>, <packed>)  struct.unpack('Bc0I', <packed>)
        cmsgpack.unpack(cmsgpack.pack(<values>))  next(<table>)  pcall(function() <failure> end)  pcall(redis.call, <command>)
        pcall(function() return <value> end)  xpcall(function() <failure> end, type)""",
    "key": "KEYS[1]  KEYS[2]  'other'",
    "word": "<number>  <literal>  <text>",
    "command": """'set', <key>, <word>  'SET', <key>, <word>, 'PX', 1500, 'NX'  'get', <key>  'del', <key>  'incr', <key>  'time'
        'incrbyfloat', <key>, <literal>  'pexpire', <key>, <literal>  'pttl', <key>  'type', <key>  'mget', <key>, 'none'
        'hset', 'h', <int>, <word>  'hmget', 'h', 1, 'none'  'hincrby', 'h', <int>, <int>  'hget', <key>, 1  'ping'
        'zadd', 'z', <literal>, <literal>  'zrange', 'z', 0, <int>, 'withscores'  'zscore', 'z', <literal>  'zpopmin', 'z'
        'zremrangebyscore', 'z', '-inf', <literal>  'lpush', 'l', unpack(<list>)  'lrange', 'l', 0, <int>  'lpop', 'l', 9
        'sadd', 's', <int>  'smembers', 's'  'hset', 'm', <int>, 1  'hgetall', 'm'  'select', <int>  <wrong>""",
    "wrong": "'nothing'  'get'  'get', {}  'set', 'k', nil  'multi'  'watch', 'k'  'eval', 'return 1', 0  'get', true",
    "message": "'no'  'ERR no'  'MY own error'  '-CODE text'  ''  'two\\nlines'",
    "failure": """error(<message>)  error(<message>, <int>)  error({err = <message>})  error(redis.error_reply(<message>))
        error(<int>)  assert(<boolean>, <message>)  assert(nil)  undefined()  global = 1  t.x.y = 1  redis.call = nil
        local x = nil + 1  local x = {} .. s  local x = n < s  redis.call(<wrong>)  redis.call('lpush', 'h', 1)""",
    "statement": """n = <number>  s = <string>  t = {<values>}  t[#t + 1] = <value>  table.insert(t, <value>)
        table.insert(t, 1, <scalar>)  table.remove(t)  table.remove(t, <int>)  t = <list> table.sort(t)
        t = <list> table.sort(t, function(a, b) return a > b end)  redis.call(<command>)  redis.pcall(<command>)
        if <boolean> then <statement> else <statement> end  for i = <int>, <int> do n = n + i <statement> end
        for i, v in ipairs(<list>) do s = s .. i .. v end  for k in pairs({a = 1, b = 2, 3}) do s = s .. k end
        for a, b in string.gmatch(<string>, <pattern>) do t[#t + 1] = {a, b} end  redis.setresp(3)  redis.replicate_commands()
        local function f(a, ...) return select('#', ...), a end t = {f(<values>)}  math.randomseed(<int>) n = math.random(100)
        t = setmetatable({}, {__index = function(_, k) return k end})  if <boolean> then <failure> end""",
    "result": """<value>  <value>  <number>  <string>  <string>  {<values>}  {<values>}  {n, s, t}  tostring(<number>)
        redis.call(<command>)  redis.pcall(<command>)  <special>""",
    "special": """{ok = <message>}  {err = <message>}  redis.status_reply(<message>)  redis.error_reply(<message>)  {double = <number>}
        {map = {a = <scalar>}}  {set = {a = true}}  {1, {err = 'ERR inner'}, {ok = 'fine'}}  = 1""",
    "body": "return <result>  return <result>  <statement> return <result>  <statement>; <statement>; <statement> return <result>",
}
CHOICES = {name: re.split(r"\s{2,}", rule) for name, rule in RULES.items()}
LEAVES = {"number": "literal", "string": "text", "value": "literal", "values": "text", "json": "atom"}


def expand(name: str, depth: int) -> str:
    if name in ("number", "string") and dice.random() < 0.01:
        name = "scalar"
    choices = CHOICES[LEAVES.get(name, name) if depth <= 0 else name]
    return re.sub(r"<([a-z]{3,})>", lambda found: expand(found[1], depth - 1), dice.choice(choices))


redis, ours = reference(), Tollkeeper()
replies = []
for version in 2, 3:
    both = [Connection(server, version) for server in (redis, ours)]
    for index in range(CALLS):
        clock[0] += dice.randrange(100_000)
        script = "local n, s, t = 7, 'text', {}\n" + expand("body", dice.randrange(2, 7))
        arguments = [dice.choice([1, 60, 2.5, clock[0] // 1000]), dice.choice(["b", "", "5"])]
        call: list[object] = ["EVAL", script, 2, "one", "two", *arguments]
        if index % 40 == 0:
            compare(["FLUSHALL"], *(send("FLUSHALL") for send in both))
        expected, found = (send(*call) for send in both)
        compare(call, expected, found)
        replies.append(expected)
finish()
errors, distinct = sum(reply[:1] == b"-" for reply in replies), len(set(map(str, replies)))
assert errors < CALLS and distinct > CALLS / 4, (errors, distinct)
print(f"{2 * CALLS} equal replies to scripts: {distinct} distinct, {errors} errors")
