//! The per-thread interpreter, with its cache of compiled scripts.
//!
//! Creating a Lua state and compiling a script cost far more than a typical run, so each thread
//! reuses both. This module bounds the memory that a thread retains between runs.

use std::cell::Cell;
use std::collections::{HashMap, VecDeque};

use crate::budget::WorkBudget;
use crate::reply::Reply;

use super::arguments::quoted;
use super::header::HeaderError;
use super::machine::{Lua, LuaError, Machine, Value};
use super::{HASH_DIGITS, Inputs, Script, ScriptHost, globals, header, registry, replies};

// Limits of each thread's script cache. The oldest scripts are evicted first.
const SCRIPTS_MAX: u16 = 512;
const COMPILED_BYTES_MAX: usize = 1 << 20;

/// The interpreter is dropped if one use grows its heap by more than this, which frees all of its
/// memory at once.
const GROWTH_BYTES_MAX: usize = 512 << 10;

/// Lua collects garbage incrementally. A full collection is forced once the heap exceeds twice its
/// live size by this much.
const GARBAGE_BYTES_MAX: usize = 256 << 10;

/// A full collection is forced after any use that involved a larger block. Lua interns strings, so
/// the next script could otherwise obtain a large string without an allocation for the meter to
/// see.
const GARBAGE_BLOCK_BYTES_MAX: usize = 32 << 10;

/// The fixed cost of a run. Also covers the instructions after the last call of the hook.
const STEPS_PER_RUN: usize = 100;

// Compilation is deliberately undercharged, and extends the time budget. Otherwise a long script
// would never fit the fast budget, and so would never be cached on the thread that needs it.
const COMPILED_BYTES_PER_STEP: usize = 2;
const NANOS_PER_COMPILED_BYTE: u64 = 50;
const EXTRA_NANOS_MAX: u64 = 1_000_000;

thread_local! {
    static INTERPRETER: Cell<Option<Box<Interpreter>>> = const { Cell::new(None) };
}

pub(super) struct Interpreter {
    machine: Machine,
    scripts: HashMap<[u8; HASH_DIGITS], CompiledScript>,
    eviction_order: VecDeque<[u8; HASH_DIGITS]>,
    /// The total size of the cached scripts.
    script_bytes: usize,
    /// The next script's offset from `FIRST_SCRIPT`. Eviction is FIFO, so the offsets are reused as
    /// a ring.
    next_index: u16,
    /// The heap size after the last full collection.
    live_bytes: usize,
}

#[derive(Clone, Copy)]
pub(super) struct CompiledScript {
    registry_number: u16,
    is_read_only: bool,
    bytes: usize,
    /// An upper bound on the length of the script's string constants.
    largest_constant_bytes: usize,
}

/// The reason that a script could not be compiled. The message is the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error("ERR Error compiling script (new function): {0}")]
    Syntax(String),
    /// Never shown to clients, because callers check the budget first.
    #[error("ERR the script has exceeded its budget")]
    OverBudget,
}

/// Runs `work` with this thread's interpreter, creating one if necessary.
pub(super) fn with_interpreter<T>(work: impl FnOnce(&mut Interpreter) -> T) -> T {
    let mut interpreter = INTERPRETER.take().unwrap_or_else(|| Box::new(Interpreter::new()));
    let before = interpreter.machine.meter().used();
    let result = work(&mut interpreter);
    if interpreter.machine.meter().used() <= before + GROWTH_BYTES_MAX {
        interpreter.reclaim_memory();
        INTERPRETER.set(Some(interpreter));
    }
    result
}

/// A host that supplies only a budget, for work that runs no script.
struct IdleHost<'a>(&'a mut WorkBudget);

impl ScriptHost for IdleHost<'_> {
    fn call(&mut self, _: &[&[u8]]) -> Reply {
        Reply::Null
    }

    fn budget(&mut self) -> &mut WorkBudget {
        self.0
    }

    fn forbid_writes(&mut self) {}
}

impl Interpreter {
    fn new() -> Self {
        let mut machine = Machine::new();
        let installed =
            machine.enter(&mut IdleHost(&mut WorkBudget::with_steps(u64::MAX)), globals::install);
        installed.expect("the globals are always the same, and fit the budget");
        let live_bytes = machine.meter().used();
        Self {
            machine,
            scripts: HashMap::new(),
            eviction_order: VecDeque::new(),
            script_bytes: 0,
            next_index: 0,
            live_bytes,
        }
    }

    /// Returns the cached script, or compiles and caches it.
    pub(super) fn compile(
        &mut self,
        script: Script<'_>,
        budget: &mut WorkBudget,
    ) -> Result<CompiledScript, CompileError> {
        if let Some(compiled) = self.scripts.get(script.hash) {
            return Ok(*compiled);
        }

        let length = script.text.len();
        budget.extend_time((length as u64 * NANOS_PER_COMPILED_BYTE).min(EXTRA_NANOS_MAX));
        budget
            .spend((STEPS_PER_RUN + length / COMPILED_BYTES_PER_STEP) as u64)
            .map_err(|_| CompileError::OverBudget)?;
        let header::ParsedScript { is_read_only, code } = header::split(script.text)?;

        let Self { machine, scripts, eviction_order, script_bytes, next_index, .. } = self;
        machine.enter(&mut IdleHost(budget), |lua| {
            let registry_number = registry::FIRST_SCRIPT + *next_index;
            let before = lua.meter().used();
            lua.push_compiled(code).map_err(|error| match (error, lua.get(lua.top())) {
                (LuaError::Thrown, Value::Text(text)) => CompileError::Syntax(quoted(text)),
                _ => CompileError::OverBudget,
            })?;
            let bytes = lua.meter().used().saturating_sub(before).max(length);

            while (eviction_order.len() >= SCRIPTS_MAX.into()
                || *script_bytes + bytes > COMPILED_BYTES_MAX)
                && let Some(oldest) =
                    eviction_order.pop_front().and_then(|hash| scripts.remove(&hash))
            {
                *script_bytes -= oldest.bytes;
                lua.push(Value::Nil)
                    .and_then(|_| lua.register(oldest.registry_number))
                    .map_err(|_| CompileError::OverBudget)?;
            }

            lua.register(registry_number).map_err(|_| CompileError::OverBudget)?;
            let largest_constant_bytes = lua.meter().largest().min(length);
            let compiled =
                CompiledScript { registry_number, is_read_only, bytes, largest_constant_bytes };
            scripts.insert(*script.hash, compiled);
            eviction_order.push_back(*script.hash);
            *script_bytes += bytes;
            *next_index = (*next_index + 1) % SCRIPTS_MAX;
            Ok(compiled)
        })
    }

    pub(super) fn run(
        &mut self,
        script: Script<'_>,
        inputs: Inputs<'_, '_>,
        script_host: &mut dyn ScriptHost,
    ) -> Result<Reply, CompileError> {
        let compiled = self.compile(script, script_host.budget())?;
        if compiled.is_read_only {
            script_host.forbid_writes();
        }

        let replied = self.machine.enter(script_host, |lua| call(lua, script, compiled, inputs));
        Ok(replied.unwrap_or_else(|error| match error {
            LuaError::Message(text) => Reply::Error(format!("ERR {text}").into()),
            _ => Reply::Error(CompileError::OverBudget.to_string().into()),
        }))
    }

    /// Runs a full garbage collection if the last use left a large block or much garbage.
    fn reclaim_memory(&mut self) {
        let meter = self.machine.meter();
        let has_large_block = meter.largest() > GARBAGE_BLOCK_BYTES_MAX;
        let has_much_garbage = meter.used() > 2 * self.live_bytes + GARBAGE_BYTES_MAX;
        if has_large_block || has_much_garbage {
            let budget = &mut WorkBudget::with_steps(u64::MAX);
            _ = self
                .machine
                .enter(&mut IdleHost(budget), |lua| globals::set_inputs(lua, Inputs::default()));
            self.machine.collect_garbage();
            self.live_bytes = self.machine.meter().used();
        }
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.machine.meter().used()
    }
}

fn call(
    lua: &mut Lua<'_>,
    script: Script<'_>,
    compiled: CompiledScript,
    inputs: Inputs<'_, '_>,
) -> Result<Reply, LuaError> {
    lua.spend(STEPS_PER_RUN)?;
    lua.record_value_size(compiled.largest_constant_bytes);
    globals::set_inputs(lua, inputs)?;

    let result = lua.push_registered(compiled.registry_number)?;
    match lua.call(0, 1) {
        Ok(()) => replies::from_value(lua, result),
        Err(LuaError::Thrown) => replies::from_error(lua, result, script.hash),
        Err(error) => Err(error),
    }
}
