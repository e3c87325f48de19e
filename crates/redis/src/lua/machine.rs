//! A safe interface to the Lua 5.1 C API. No other module calls that API.
//!
//! Lua raises errors with `longjmp`, which must not skip a Rust frame that has destructors. Many
//! API calls can raise, if only for lack of memory, so a plain wrapper would be unsound. These
//! invariants ensure that no method of [`Lua`] raises:
//!
//! - Table access is raw, so no metamethod runs. Each method checks its slots and keys first.
//! - Lua code runs only in protected calls.
//! - While Rust code is running, the allocator never refuses memory. It marks the limit as
//!   exceeded, and the next budget check returns [`LuaError::OverBudget`].
//! - Scripts cannot create userdata, so the collector runs no finalizers. Scripts have no
//!   coroutines, so there is only one stack.
//!
//! Only the callbacks `dispatch`, `hook`, `less` and `index` raise errors. Lua calls them directly,
//! and their frames have nothing to drop.
//!
//! Strings are borrowed from the Lua stack. Methods that pop take `&mut self`, and arguments are
//! never popped, so a borrowed string cannot be collected.

#![allow(unsafe_code)]

mod callbacks;

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::{mem, slice};

use mlua_sys::{self as c, lua_State};

use crate::budget::ExceededResource;

use super::ScriptHost;
use super::meter::{BYTES_PER_STEP, MemoryMeter};
use super::settings::ScriptSettings;

use callbacks::{Source, allocate, dispatch, hook, index, less, read, record_error_line};

const STEPS_PER_CALL: u64 = 5;

/// The maximum nesting of protected calls. Lua's own limit of 200 would use most of a thread's
/// stack in a debug build.
const DEPTH_MAX: usize = 64;

/// The maximum number of elements to preallocate for an array.
const PREALLOCATED_MAX: usize = 1024;

/// The registry index of the error handler. Registered values follow it.
const HANDLER: c_int = 1;

/// An absolute, 1-based index into the current function's stack.
pub(super) type Slot = c_int;

/// A library function written in Rust.
pub(super) type Function = fn(&mut Lua<'_>) -> Result<FunctionOutcome, LuaError>;

/// A value on the stack. Tables and functions are accessed through their [`Slot`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Value<'a> {
    /// No value, as for an omitted argument.
    Absent,
    Nil,
    Bool(bool),
    Number(f64),
    Text(&'a [u8]),
    Table,
    Function,
    /// `cjson.null`, the only userdata that scripts can see.
    Null,
}

/// What `dispatch` does after a [`Function`] succeeds.
#[derive(Clone, Copy)]
pub(super) enum FunctionOutcome {
    /// Return this many values from the top of the stack.
    Values(c_int),
    /// Call Lua's original function with the current stack.
    Delegate,
    /// Move the top value into this argument slot, then delegate.
    DelegateWith(Slot),
}

#[derive(Debug)]
pub(super) enum LuaError {
    /// A message to raise, which is prefixed with the script's position.
    Message(String),
    /// A problem with the argument in this slot. Lua adds the function's name.
    Argument(Slot, String),
    /// The error value is on top of the stack.
    Thrown,
    /// The budget is exceeded. Library functions must propagate this error.
    OverBudget,
}

/// State that callbacks reach through the allocator's user data.
#[derive(Default)]
struct Shared {
    meter: MemoryMeter,
    settings: Cell<ScriptSettings>,
    /// The Lua state, set only during [`Machine::enter`].
    state: Cell<Option<NonNull<lua_State>>>,
    /// The host, set only during [`Machine::enter`], and taken while it is borrowed.
    host: Cell<Option<NonNull<dyn ScriptHost>>>,
    /// True while no Rust frame with a destructor lies between the running code and the innermost
    /// protected call. Only then may the allocator refuse memory.
    may_raise: Cell<bool>,
    /// The number of nested protected calls.
    depth: Cell<usize>,
    /// Calls since the clock was last checked.
    calls: Cell<usize>,
    /// The script line of the error that is propagating.
    error_line: Cell<Option<c_int>>,
}

/// An owned Lua state.
pub(super) struct Machine {
    state: NonNull<lua_State>,
    shared: Rc<Shared>,
}

/// A handle to the stack of the current call.
pub(super) struct Lua<'a> {
    state: *mut lua_State,
    shared: &'a Shared,
    argument_count: Slot,
    /// Slots up to and including this one cannot be popped or overwritten, so their strings can be
    /// borrowed.
    floor: Slot,
    /// True inside `for_each_entry`, where table writes and calls are forbidden because they could
    /// make `lua_next` raise.
    is_iterating: bool,
}

impl Machine {
    /// Creates a state with no globals.
    pub(super) fn new() -> Self {
        let shared = Rc::new(Shared::default());
        // SAFETY: `shared` outlives the state, and `allocate` does not refuse memory here.
        let state = unsafe { c::lua_newstate(allocate, Rc::as_ptr(&shared).cast_mut().cast()) };
        let state = NonNull::new(state).expect("the allocator has refused nothing");
        // SAFETY: A new stack has 20 free slots, and nothing here can raise.
        unsafe {
            c::lua_pushcclosure(state.as_ptr(), record_error_line, 0);
            c::lua_rawseti_(state.as_ptr(), c::LUA_REGISTRYINDEX, HANDLER);
            // `lua_pcall` may create this string after its protection has ended. Interning it now
            // ensures that this never allocates.
            c::lua_pushboolean(state.as_ptr(), 1);
            c::lua_setfield(
                state.as_ptr(),
                c::LUA_REGISTRYINDEX,
                c"error in error handling".as_ptr(),
            );
        }
        Self { state, shared }
    }

    /// Runs `work` on an empty stack with default settings, charging the budget of `script_host`.
    pub(super) fn enter<T>(
        &mut self,
        script_host: &mut dyn ScriptHost,
        work: impl FnOnce(&mut Lua<'_>) -> T,
    ) -> T {
        let state = self.state.as_ptr();
        let shared = &*self.shared;
        shared.meter.begin(script_host.budget().bytes_max());
        shared.settings.take();
        shared.calls.take();
        shared.error_line.take();

        shared.state.set(Some(self.state));
        // SAFETY: This only erases the lifetime. The pointer is used only during `work`.
        let script_host =
            unsafe { mem::transmute::<&mut dyn ScriptHost, NonNull<dyn ScriptHost>>(script_host) };
        shared.host.set(Some(script_host));
        shared.set_hook(shared.meter.interval());

        let result =
            work(&mut Lua { state, shared, argument_count: 0, floor: 0, is_iterating: false });
        // SAFETY: The state is valid, and `work` can no longer borrow from the stack.
        unsafe { c::lua_settop(state, 0) };
        shared.host.take();
        shared.state.take();
        result
    }

    pub(super) fn collect_garbage(&mut self) {
        // SAFETY: Collection cannot raise, because there are no finalizers and `allocate` does not
        // refuse memory here.
        unsafe { c::lua_gc(self.state.as_ptr(), c::LUA_GCCOLLECT, 0) };
    }

    pub(super) fn meter(&self) -> &MemoryMeter {
        &self.shared.meter
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.shared.state.take();
        // SAFETY: The state is not used again, and `shared` is dropped only afterwards.
        unsafe { c::lua_close(self.state.as_ptr()) }
    }
}

impl Shared {
    /// Returns the `Shared` of `state`.
    ///
    /// # Safety
    ///
    /// `state` must belong to a [`Machine`] that outlives `'a`.
    unsafe fn from_state<'a>(state: *mut lua_State) -> &'a Self {
        let mut shared = ptr::null_mut();
        // SAFETY: `Machine::new` set the allocator's user data to a `Shared`.
        unsafe {
            c::lua_getallocf(state, &raw mut shared);
            &*shared.cast()
        }
    }

    fn with_host<T>(&self, work: impl FnOnce(&mut dyn ScriptHost) -> T) -> Result<T, LuaError> {
        let mut script_host = self.host.take().ok_or(LuaError::OverBudget)?;
        // SAFETY: `enter` borrows the host while the pointer is set. Taking the pointer out of the
        // cell makes this reference unique.
        let result = work(unsafe { script_host.as_mut() });
        self.host.set(Some(script_host));
        Ok(result)
    }

    /// Charges `steps` and any uncharged allocations. Fails if any resource is exhausted.
    fn spend(&self, steps: u64) -> Result<(), LuaError> {
        let spent = self.with_host(|script_host| {
            let budget = script_host.budget();
            if self.meter.is_exceeded() {
                budget.mark_exceeded(ExceededResource::Memory);
            }
            budget.spend(steps.saturating_add(self.meter.take_uncharged_steps()))
        });
        spent?.map_err(|_| LuaError::OverBudget)
    }

    /// Counts a call, and checks the clock if `is_due` or after an interval's worth of calls.
    fn record_call(&self, is_due: bool) {
        self.calls.set(self.calls.get() + 1);
        if is_due || self.calls.get() >= self.meter.interval() {
            self.check_clock();
        }
    }

    fn check_clock(&self) {
        self.calls.take();
        _ = self.with_host(|script_host| script_host.budget().check_clock());
    }

    fn record_value_size(&self, bytes: usize) {
        if let Some(interval) = self.meter.record_value_size(bytes) {
            self.set_hook(interval);
        }
    }

    /// Makes Lua run the hook on every call and every `interval` instructions.
    fn set_hook(&self, interval: usize) {
        if let Some(state) = self.state.get() {
            let events = c::LUA_MASKCOUNT | c::LUA_MASKCALL;
            // SAFETY: The state is valid while it is set. `lua_sethook` only assigns fields, and
            // may be called at any time.
            unsafe { c::lua_sethook(state.as_ptr(), Some(hook), events, interval as c_int) };
        }
    }
}

impl<'a> Lua<'a> {
    pub(super) fn spend(&self, steps: usize) -> Result<(), LuaError> {
        self.shared.spend(steps as u64)
    }

    fn check_budget(&self) -> Result<(), LuaError> {
        self.spend(0)
    }

    /// Records a value of `bytes` that the script can access without having allocated it. This may
    /// shorten the hook interval.
    pub(super) fn record_value_size(&self, bytes: usize) {
        self.shared.record_value_size(bytes);
    }

    pub(super) fn meter(&self) -> &'a MemoryMeter {
        &self.shared.meter
    }

    /// Runs `work` with the host, then raises the memory limit if opening a large key has extended
    /// the budget.
    pub(super) fn with_host<T>(
        &self,
        work: impl FnOnce(&mut dyn ScriptHost) -> T,
    ) -> Result<T, LuaError> {
        self.shared.with_host(|script_host| {
            let result = work(script_host);
            self.shared.meter.raise_limit(script_host.budget().bytes_max());
            result
        })
    }

    pub(super) fn settings(&self) -> ScriptSettings {
        self.shared.settings.get()
    }

    pub(super) fn set_settings(&self, settings: ScriptSettings) {
        self.shared.settings.set(settings);
    }

    /// Returns the script line at which [`Lua::call`] failed.
    pub(super) fn error_line(&self) -> Option<c_int> {
        self.shared.error_line.get()
    }
}

impl<'a> Lua<'a> {
    pub(super) fn argument_count(&self) -> Slot {
        self.argument_count
    }

    pub(super) fn top(&self) -> Slot {
        // SAFETY: The state is valid for the lifetime of this handle.
        unsafe { c::lua_gettop(self.state) }
    }

    /// Returns the value at `at`, or [`Value::Absent`] if the slot is out of range.
    pub(super) fn get(&self, at: Slot) -> Value<'_> {
        // SAFETY: The slot is valid, and cannot be popped while `self` is borrowed.
        if (1..=self.top()).contains(&at) { unsafe { self.read(at) } } else { Value::Absent }
    }

    /// Returns an argument. Unlike with `get`, a string stays borrowed for the whole call.
    pub(super) fn argument(&self, at: Slot) -> Value<'a> {
        if (1..=self.argument_count).contains(&at) {
            // SAFETY: The slot is valid, and arguments are never popped.
            unsafe { self.read(at) }
        } else {
            Value::Absent
        }
    }

    /// Reads the value at `at`.
    ///
    /// # Safety
    ///
    /// `at` must be a valid slot, and a string in it must stay on the stack for `'b`.
    unsafe fn read<'b>(&self, at: Slot) -> Value<'b> {
        // SAFETY: Each accessor matches the value's type, so nothing is converted. Strings never
        // move, and the caller guarantees that the slot keeps this one alive.
        unsafe {
            match c::lua_type(self.state, at) {
                c::LUA_TNIL => Value::Nil,
                c::LUA_TBOOLEAN => Value::Bool(c::lua_toboolean(self.state, at) != 0),
                c::LUA_TNUMBER => Value::Number(c::lua_tonumber(self.state, at)),
                c::LUA_TSTRING => {
                    let mut length = 0;
                    let bytes = c::lua_tolstring(self.state, at, &raw mut length);
                    Value::Text(slice::from_raw_parts(bytes.cast(), length))
                }
                c::LUA_TTABLE => Value::Table,
                c::LUA_TFUNCTION => Value::Function,
                _ => Value::Null,
            }
        }
    }

    /// Converts a number argument to a string in place.
    pub(super) fn convert_to_text(&self, at: Slot) {
        if let Value::Number(_) = self.argument(at) {
            // SAFETY: The slot holds a number, so no borrowed string is replaced.
            unsafe { c::lua_tolstring(self.state, at, ptr::null_mut()) };
        }
    }

    /// Returns the value if it is a number, or a string that Lua parses as one.
    pub(super) fn to_number(&self, at: Slot) -> Option<f64> {
        match self.get(at) {
            Value::Number(number) => Some(number),
            // SAFETY: The slot is valid, and parsing does not modify it.
            Value::Text(_) => unsafe {
                (c::lua_isnumber(self.state, at) != 0).then(|| c::lua_tonumber(self.state, at))
            },
            _ => None,
        }
    }

    /// Converts the value as `lua_tointeger` does, or returns 0 if it is not numeric. The result
    /// for very large numbers depends on the CPU.
    pub(super) fn to_integer(&self, at: Slot) -> i64 {
        // SAFETY: The slot is valid, and the call does not modify it.
        if self.get(at) == Value::Absent { 0 } else { unsafe { c::lua_tointeger_(self.state, at) } }
    }

    /// Returns `#table`, or 0 if the value is not a table.
    pub(super) fn length(&self, table: Slot) -> usize {
        if self.get(table) != Value::Table {
            return 0;
        }
        // SAFETY: The slot holds a table.
        unsafe { c::lua_objlen(self.state, table) }
    }
}

/// Methods that push a value and return its slot.
impl Lua<'_> {
    /// Reserves one stack slot, runs `push`, and returns the top slot.
    fn push_with(&self, push: impl FnOnce(*mut lua_State)) -> Result<Slot, LuaError> {
        if self.shared.meter.is_exceeded() {
            self.check_budget()?;
        }
        // SAFETY: The state is valid. Allocation is not refused, so growing the stack cannot raise.
        if unsafe { c::lua_checkstack(self.state, 1) } == 0 {
            return Err(LuaError::Message("stack overflow".to_owned()));
        }
        push(self.state);
        Ok(self.top())
    }

    /// Pushes `value`. [`Value::Table`] pushes a new empty table, and [`Value::Function`] pushes
    /// nil.
    pub(super) fn push(&self, value: Value<'_>) -> Result<Slot, LuaError> {
        if let Value::Text(text) = value {
            self.shared.meter.check_capacity(text.len());
            self.spend(2 + text.len() / BYTES_PER_STEP)?;
            self.record_value_size(text.len());
        }

        // SAFETY: A slot is reserved, and Lua copies the string.
        self.push_with(|state| unsafe {
            match value {
                Value::Absent | Value::Nil | Value::Function => c::lua_pushnil(state),
                Value::Bool(value) => c::lua_pushboolean(state, value.into()),
                Value::Number(number) => c::lua_pushnumber(state, number),
                Value::Text([]) => c::lua_pushlstring_(state, c"".as_ptr(), 0),
                Value::Text(text) => c::lua_pushlstring_(state, text.as_ptr().cast(), text.len()),
                Value::Table => c::lua_createtable(state, 0, 0),
                Value::Null => c::lua_pushlightuserdata(state, ptr::null_mut()),
            }
        })
    }

    /// Pushes an empty table that is sized for `length` elements.
    pub(super) fn push_array(&self, length: usize) -> Result<Slot, LuaError> {
        let length = length.min(PREALLOCATED_MAX) as c_int;
        // SAFETY: A slot is reserved, and the size is too small to overflow.
        self.push_with(|state| unsafe { c::lua_createtable(state, length, 0) })
    }

    pub(super) fn push_copy(&self, source: Slot) -> Result<Slot, LuaError> {
        require((1..=self.top()).contains(&source))?;
        // SAFETY: A slot is reserved, and `source` is valid.
        self.push_with(|state| unsafe { c::lua_pushvalue(state, source) })
    }

    /// Pushes `table[index]`, ignoring metamethods.
    pub(super) fn push_element(&self, table: Slot, index: c_int) -> Result<Slot, LuaError> {
        require(self.get(table) == Value::Table)?;
        // SAFETY: A slot is reserved, and `table` holds a table.
        self.push_with(|state| unsafe { c::lua_rawgeti_(state, table, index) })
    }

    /// Pushes the value that `register` stored under `number`.
    pub(super) fn push_registered(&self, number: u16) -> Result<Slot, LuaError> {
        let index = HANDLER + 1 + c_int::from(number);
        // SAFETY: A slot is reserved, and the registry is a table.
        self.push_with(|state| unsafe { c::lua_rawgeti_(state, c::LUA_REGISTRYINDEX, index) })
    }

    /// Pushes a function that computes `a < b`.
    pub(super) fn push_less(&self) -> Result<Slot, LuaError> {
        // SAFETY: A slot is reserved.
        self.push_with(|state| unsafe { c::lua_pushcclosure(state, less, 0) })
    }

    /// Pushes a function that computes `table[key]`, with metamethods.
    pub(super) fn push_index(&self) -> Result<Slot, LuaError> {
        // SAFETY: A slot is reserved.
        self.push_with(|state| unsafe { c::lua_pushcclosure(state, index, 0) })
    }

    /// Pushes the value that `make_closure` bound to the running function.
    pub(super) fn push_upvalue(&self) -> Result<Slot, LuaError> {
        // SAFETY: The state is valid, and all zeros is a valid `lua_Debug`.
        require(unsafe { c::lua_getstack(self.state, 0, &mut mem::zeroed()) } != 0)?;
        // SAFETY: A slot is reserved. The function at level 0 can only be `dispatch`, whose
        // closures have this upvalue.
        self.push_with(|state| unsafe { c::lua_pushvalue(state, c::lua_upvalueindex(1)) })
    }

    /// Opens Lua's base, `string`, `table` and `math` libraries, and pushes the globals table.
    pub(super) fn push_libraries(&mut self) -> Result<Slot, LuaError> {
        for open in [c::luaopen_base, c::luaopen_string, c::luaopen_table, c::luaopen_math] {
            // SAFETY: A slot is reserved.
            self.push_with(|state| unsafe { c::lua_pushcclosure(state, open, 0) })?;
            self.call(0, 0)?;
        }
        // SAFETY: A slot is reserved.
        self.push_with(|state| unsafe { c::lua_pushvalue(state, c::LUA_GLOBALSINDEX) })
    }

    /// Compiles `text` and pushes the function. A syntax error is pushed instead, and reported as
    /// [`LuaError::Thrown`].
    pub(super) fn push_compiled(&self, text: &[u8]) -> Result<Slot, LuaError> {
        let mut source = Source { shared: self.shared, has_started: false, rest: text };
        let mut status = 0;
        // SAFETY: A slot is reserved, `lua_load` catches its own errors, and `source` outlives the
        // call. The collector is stopped because the parser does not anchor all of its objects
        // (CVE-2025-49844).
        let slot = self.push_with(|state| unsafe {
            c::lua_gc(state, c::LUA_GCSTOP, 0);
            self.shared.may_raise.set(true);
            status = c::lua_load(state, read, (&raw mut source).cast(), c"@user_script".as_ptr());
            self.shared.may_raise.set(false);
            c::lua_gc(state, c::LUA_GCRESTART, 0);
        })?;

        self.shared.meter.take_uncharged_steps();
        // Exceeding the budget truncates the input, which may still compile. That function must not
        // be used.
        self.check_budget()?;
        if status == 0 { Ok(slot) } else { Err(LuaError::Thrown) }
    }
}

/// Methods that consume values from the top of the stack.
impl Lua<'_> {
    /// Checks that `values` values can be popped, and returns the lowest of their slots.
    fn ensure_values(&self, values: c_int) -> Result<Slot, LuaError> {
        let top = self.top();
        require((1..=top - self.floor).contains(&values))?;
        Ok(top - values + 1)
    }

    fn ensure_writable(&self, table: Slot) -> Result<(), LuaError> {
        require(!self.is_iterating && self.get(table) == Value::Table)
    }

    /// Pops `slot` and everything above it. Does nothing if `slot` cannot be popped.
    pub(super) fn truncate_from(&mut self, slot: Slot) {
        if slot > self.floor && slot <= self.top() {
            // SAFETY: The stack only shrinks, and `&mut self` rules out borrows above the floor.
            unsafe { c::lua_settop(self.state, slot - 1) }
        }
    }

    /// Replaces the key on top of the stack with its value in `table`, ignoring metamethods.
    pub(super) fn get_raw(&mut self, table: Slot) -> Result<Slot, LuaError> {
        require(self.get(table) == Value::Table)?;
        let slot = self.ensure_values(1)?;
        // SAFETY: `table` holds a table, and the key can be popped.
        unsafe { c::lua_rawget_(self.state, table) };
        Ok(slot)
    }

    /// Pops a value and the key below it, and stores them in `table`, ignoring metamethods.
    pub(super) fn set(&mut self, table: Slot) -> Result<(), LuaError> {
        self.ensure_writable(table)?;
        match self.get(self.ensure_values(2)?) {
            Value::Nil => Err(self.throw_text(b"table index is nil")),
            Value::Number(key) if key.is_nan() => Err(self.throw_text(b"table index is NaN")),
            _ => {
                // SAFETY: `table` holds a table, two values can be popped, and the key is neither
                // nil nor NaN. The memory limit is far below the size at which a table overflows.
                unsafe { c::lua_rawset(self.state, table) };
                Ok(())
            }
        }
    }

    /// Pops a value into `table[index]`, ignoring metamethods.
    pub(super) fn set_element(&mut self, table: Slot, index: c_int) -> Result<(), LuaError> {
        self.ensure_writable(table)?;
        self.ensure_values(1)?;
        // SAFETY: `table` holds a table, and a value can be popped.
        unsafe { c::lua_rawseti_(self.state, table, index) };
        Ok(())
    }

    /// Pops a table and makes it the metatable of `target`. All strings share one metatable.
    pub(super) fn set_metatable(&mut self, target: Slot) -> Result<(), LuaError> {
        self.ensure_writable(self.ensure_values(1)?)?;
        require(matches!(self.get(target), Value::Table | Value::Text(_)))?;
        // SAFETY: `target` is valid, and the top value is a table that can be popped.
        unsafe { c::lua_setmetatable(self.state, target) };
        Ok(())
    }

    /// Pops a table and makes it the globals of scripts that are compiled later.
    pub(super) fn set_globals(&mut self) -> Result<(), LuaError> {
        self.ensure_writable(self.ensure_values(1)?)?;
        // SAFETY: The top value is a table that can be popped.
        unsafe { c::lua_replace(self.state, c::LUA_GLOBALSINDEX) };
        Ok(())
    }

    /// Pops a value into the registry, under `number`.
    pub(super) fn register(&mut self, number: u16) -> Result<(), LuaError> {
        let index = HANDLER + 1 + c_int::from(number);
        self.ensure_values(1)?;
        // SAFETY: A value can be popped, and the index is never that of the handler.
        unsafe { c::lua_rawseti_(self.state, c::LUA_REGISTRYINDEX, index) };
        Ok(())
    }

    /// Replaces the top value with a closure that runs `function`. The value becomes the closure's
    /// upvalue, which is the target of [`FunctionOutcome::Delegate`].
    pub(super) fn make_closure(&mut self, function: Function) -> Result<Slot, LuaError> {
        let slot = self.ensure_values(1)?;
        // SAFETY: A slot is reserved and a value can be popped. The second upvalue is the
        // `Function` that `dispatch` expects.
        self.push_with(|state| unsafe {
            c::lua_pushlightuserdata(state, function as *mut c_void);
            c::lua_pushcclosure(state, dispatch, 2);
        })?;
        Ok(slot)
    }

    /// Calls the function below the top `arguments` values, and leaves `results` (0 or 1) values in
    /// its place. Records the line of an error.
    pub(super) fn call(&mut self, arguments: c_int, results: c_int) -> Result<(), LuaError> {
        require((0..=1).contains(&results))?;
        let function = self.ensure_values(arguments + 1)?;
        // SAFETY: A slot is reserved, and only values above the floor move.
        self.push_with(|state| unsafe {
            c::lua_rawgeti_(state, c::LUA_REGISTRYINDEX, HANDLER);
            c::lua_insert(state, function);
        })?;

        let result = self.protected_call(arguments, results, function);
        // SAFETY: The handler is still in this slot, which is above the floor.
        unsafe { c::lua_remove(self.state, function) };
        result
    }

    /// Works like `call`, for a caller that catches the error. Keeps all results, and records no
    /// error line.
    pub(super) fn try_call(&mut self, arguments: c_int) -> Result<(), LuaError> {
        self.protected_call(arguments, c::LUA_MULTRET, 0)
            .inspect_err(|_| self.shared.error_line.set(None))
    }

    fn protected_call(
        &mut self,
        arguments: c_int,
        results: c_int,
        handler: Slot,
    ) -> Result<(), LuaError> {
        require(!self.is_iterating && arguments >= 0)?;
        self.ensure_values(arguments + 1)?;
        let depth = self.shared.depth.get();
        if depth >= DEPTH_MAX {
            return Err(self.throw_text(b"C stack overflow"));
        }

        self.shared.depth.set(depth + 1);
        self.shared.may_raise.set(true);
        // SAFETY: The function and its arguments are on the stack, and a result reuses the
        // function's slot. `lua_pcall` catches all errors.
        let status = unsafe { c::lua_pcall(self.state, arguments, results, handler) };
        self.shared.may_raise.set(false);
        self.shared.depth.set(depth);

        self.spend(STEPS_PER_CALL as usize)?;
        if status == 0 { Ok(()) } else { Err(LuaError::Thrown) }
    }

    /// Calls `visit` with the slot of each key in `table`. The value is in the next slot. `visit`
    /// cannot write to tables or call functions.
    pub(super) fn for_each_entry(
        &mut self,
        table: Slot,
        mut visit: impl FnMut(&mut Lua<'_>, Slot) -> Result<(), LuaError>,
    ) -> Result<(), LuaError> {
        require(self.get(table) == Value::Table)?;
        // Traversing an emptied table still scans all of its capacity, so entries alone do not
        // measure the work.
        self.shared.record_call(false);
        self.check_budget()?;

        let key = self.push(Value::Nil)?;
        // Reserves the slot for the value.
        self.push(Value::Nil)?;

        let mut inner = Lua { floor: key, is_iterating: true, ..*self };
        loop {
            inner.truncate_from(key + 1);
            // SAFETY: The key on top is nil or still in the table, because `visit` can neither pop
            // it nor modify the table. The value's slot is reserved.
            if unsafe { c::lua_next(self.state, table) } == 0 {
                return Ok(());
            }
            inner.spend(3)?;
            visit(&mut inner, key)?;
        }
    }

    /// Pushes `text` as an error value, without a position, and returns the error to propagate.
    pub(super) fn throw_text(&self, text: &[u8]) -> LuaError {
        self.push(Value::Text(text)).err().unwrap_or(LuaError::Thrown)
    }
}

/// Checks a precondition of the C API, so that a bug in stack handling becomes a script error
/// instead of undefined behaviour.
fn require(condition: bool) -> Result<(), LuaError> {
    if condition { Ok(()) } else { Err(LuaError::Message("invalid use of the stack".to_owned())) }
}
