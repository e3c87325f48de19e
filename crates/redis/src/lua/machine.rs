//! A safe interface to Lua's C library. Only this module calls that library.
//!
//! Lua raises an error with `longjmp`, which must not pass a Rust frame that owns anything. So
//! nothing that [`Lua`] offers can raise one:
//!
//! - It uses no metamethods, checks each slot and key, and runs scripts only in protected calls.
//! - While Rust code runs, the allocator refuses nothing. It notes that the limit is passed, and
//!   the next method returns [`LuaError::OverBudget`].
//! - Scripts cannot make userdata, so the collector calls no finalizers. They have no coroutines,
//!   so there is one stack.
//!
//! Only `dispatch`, `hook`, `less` and `index` raise errors. Lua calls them, and they own nothing.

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

/// The steps of a call of any function.
const STEPS_PER_CALL: u64 = 5;

/// The most protected calls within each other. Lua's own limit of 200 would take most of a thread's
/// stack in an unoptimised build.
const DEPTH_MAX: usize = 64;

/// A new array gets room for at most so many elements.
const PREALLOCATED_MAX: usize = 1024;

/// The registry has the handler of errors under this number. [`Lua::register`] uses those above it.
const HANDLER: c_int = 1;

/// A position on the stack of the current function. Its first argument is at 1.
pub(super) type Slot = c_int;

/// A function that scripts can call.
pub(super) type Function = fn(&mut Lua<'_>) -> Result<FunctionOutcome, LuaError>;

/// What a slot has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Value<'a> {
    /// There is no such slot.
    Absent,
    Nil,
    Bool(bool),
    Number(f64),
    Text(&'a [u8]),
    Table,
    Function,
    /// `cjson.null`, which is the only userdata.
    Null,
}

/// How a [`Function`] ends.
#[derive(Clone, Copy)]
pub(super) enum FunctionOutcome {
    /// It returns so many values from the top.
    Values(c_int),
    /// The function of Lua's library that it guards does the work.
    Delegate,
    /// The same, but the value on top takes the place of this argument.
    DelegateWith(Slot),
}

/// An error that a [`Function`] raises.
#[derive(Debug)]
pub(super) enum LuaError {
    /// A text. Lua puts the caller's line before it.
    Message(String),
    /// What is wrong with an argument. Lua adds the function's name.
    Argument(Slot, String),
    /// The value on top.
    Thrown,
    /// The budget is exceeded. No function may catch this.
    OverBudget,
}

/// What the callbacks share. Lua keeps a pointer to it, as the allocator's data.
#[derive(Default)]
struct Shared {
    meter: MemoryMeter,
    settings: Cell<ScriptSettings>,
    /// Both are set only during [`Machine::enter`].
    state: Cell<Option<NonNull<lua_State>>>,
    host: Cell<Option<NonNull<dyn ScriptHost>>>,
    /// No Rust frame that owns anything lies between the running code and the next protected call.
    may_raise: Cell<bool>,
    /// The protected calls that have not ended.
    depth: Cell<usize>,
    /// The calls since the clock was read.
    calls: Cell<usize>,
    /// Where the error that is on its way was raised.
    error_line: Cell<Option<c_int>>,
}

/// An interpreter.
pub(super) struct Machine {
    state: NonNull<lua_State>,
    shared: Rc<Shared>,
}

/// The stack of the current function.
pub(super) struct Lua<'a> {
    state: *mut lua_State,
    shared: &'a Shared,
    argument_count: Slot,
    /// No method removes or changes the slots up to this one, so their strings can be borrowed.
    floor: Slot,
    /// [`Lua::for_each_entry`] is walking a table, so no table may change.
    is_iterating: bool,
}

impl Machine {
    /// An interpreter without globals.
    pub(super) fn new() -> Self {
        let shared = Rc::new(Shared::default());
        // Safety: `shared` outlives the state. `allocate` refuses nothing now.
        let state = unsafe { c::lua_newstate(allocate, Rc::as_ptr(&shared).cast_mut().cast()) };
        let state = NonNull::new(state).expect("the allocator has refused nothing");
        // Safety: a new stack has room for 20 values, and nothing here can raise an error.
        unsafe {
            c::lua_pushcclosure(state.as_ptr(), record_error_line, 0);
            c::lua_rawseti_(state.as_ptr(), c::LUA_REGISTRYINDEX, HANDLER);
            // A protected call makes this string after its protection has ended. So it must exist.
            c::lua_pushboolean(state.as_ptr(), 1);
            c::lua_setfield(
                state.as_ptr(),
                c::LUA_REGISTRYINDEX,
                c"error in error handling".as_ptr(),
            );
        }
        Self { state, shared }
    }

    /// Does some work on an empty stack, with the default settings and the world's budget.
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
        // Safety: only the lifetime changes. Only `work` can use the pointer.
        let script_host =
            unsafe { mem::transmute::<&mut dyn ScriptHost, NonNull<dyn ScriptHost>>(script_host) };
        shared.host.set(Some(script_host));
        shared.set_hook(shared.meter.interval());

        let result =
            work(&mut Lua { state, shared, argument_count: 0, floor: 0, is_iterating: false });
        // Safety: nothing borrows from the stack any more.
        unsafe { c::lua_settop(state, 0) };
        shared.host.take();
        shared.state.take();
        result
    }

    /// Frees all garbage.
    pub(super) fn collect_garbage(&mut self) {
        // Safety: it calls no finalizers, and `allocate` refuses nothing now.
        unsafe { c::lua_gc(self.state.as_ptr(), c::LUA_GCCOLLECT, 0) };
    }

    pub(super) fn meter(&self) -> &MemoryMeter {
        &self.shared.meter
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.shared.state.take();
        // Safety: this is the last use of the state.
        unsafe { c::lua_close(self.state.as_ptr()) }
    }
}

impl Shared {
    /// # Safety
    /// The state is that of a [`Machine`] that outlives the result.
    unsafe fn from_state<'a>(state: *mut lua_State) -> &'a Self {
        let mut shared = ptr::null_mut();
        // Safety: `Machine::new` has given the state this pointer.
        unsafe {
            c::lua_getallocf(state, &raw mut shared);
            &*shared.cast()
        }
    }

    fn with_host<T>(&self, work: impl FnOnce(&mut dyn ScriptHost) -> T) -> Result<T, LuaError> {
        let mut script_host = self.host.take().ok_or(LuaError::OverBudget)?;
        // Safety: `Machine::enter` borrows the world, and we have taken the only pointer to it.
        let result = work(unsafe { script_host.as_mut() });
        self.host.set(Some(script_host));
        Ok(result)
    }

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

    /// Reads the clock after each interval of calls, or now if that `is_due`.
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

    fn set_hook(&self, interval: usize) {
        if let Some(state) = self.state.get() {
            let events = c::LUA_MASKCOUNT | c::LUA_MASKCALL;
            // Safety: it only sets four fields, and may be called at any moment.
            unsafe { c::lua_sethook(state.as_ptr(), Some(hook), events, interval as c_int) };
        }
    }
}

/// The budget and the world.
impl<'a> Lua<'a> {
    /// Counts steps.
    pub(super) fn spend(&self, steps: usize) -> Result<(), LuaError> {
        self.shared.spend(steps as u64)
    }

    /// Fails if the work so far has exceeded the budget.
    fn check_budget(&self) -> Result<(), LuaError> {
        self.spend(0)
    }

    /// Says that the script has a value of this size, which it has not allocated.
    pub(super) fn record_value_size(&self, bytes: usize) {
        self.shared.record_value_size(bytes);
    }

    pub(super) fn meter(&self) -> &'a MemoryMeter {
        &self.shared.meter
    }

    pub(super) fn with_host<T>(
        &self,
        work: impl FnOnce(&mut dyn ScriptHost) -> T,
    ) -> Result<T, LuaError> {
        self.shared.with_host(|script_host| {
            let result = work(script_host);
            // It may have opened a large key.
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

    /// The line of the script at which [`Lua::call`] has failed.
    pub(super) fn error_line(&self) -> Option<c_int> {
        self.shared.error_line.get()
    }
}

/// Reading the stack.
impl<'a> Lua<'a> {
    /// The number of arguments.
    pub(super) fn argument_count(&self) -> Slot {
        self.argument_count
    }

    /// The last slot.
    pub(super) fn top(&self) -> Slot {
        // Safety: the state is valid.
        unsafe { c::lua_gettop(self.state) }
    }

    /// What a slot has.
    pub(super) fn get(&self, at: Slot) -> Value<'_> {
        // Safety: only methods that take `&mut self` remove a value.
        if (1..=self.top()).contains(&at) { unsafe { self.read(at) } } else { Value::Absent }
    }

    /// An argument.
    pub(super) fn argument(&self, at: Slot) -> Value<'a> {
        if (1..=self.argument_count).contains(&at) {
            // Safety: the arguments stay until the function returns.
            unsafe { self.read(at) }
        } else {
            Value::Absent
        }
    }

    /// # Safety
    /// The slot exists, and keeps its value for `'b`.
    unsafe fn read<'b>(&self, at: Slot) -> Value<'b> {
        // Safety: nothing is converted. Strings never move, and the slot keeps this one alive.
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

    /// Turns an argument that is a number into a string, as Lua does.
    pub(super) fn convert_to_text(&self, at: Slot) {
        if let Value::Number(_) = self.argument(at) {
            // Safety: the slot exists, and nothing borrows from a number.
            unsafe { c::lua_tolstring(self.state, at, ptr::null_mut()) };
        }
    }

    /// A number, or a string that Lua reads as one.
    pub(super) fn to_number(&self, at: Slot) -> Option<f64> {
        match self.get(at) {
            Value::Number(number) => Some(number),
            // Safety: the slot exists, and stays as it is.
            Value::Text(_) => unsafe {
                (c::lua_isnumber(self.state, at) != 0).then(|| c::lua_tonumber(self.state, at))
            },
            _ => None,
        }
    }

    /// The integer that Lua's library reads from a slot. Processors differ for very large numbers.
    pub(super) fn to_integer(&self, at: Slot) -> i64 {
        // Safety: the slot exists, and stays as it is.
        if self.get(at) == Value::Absent { 0 } else { unsafe { c::lua_tointeger_(self.state, at) } }
    }

    /// What `#` gives for a table, and 0 for all else.
    pub(super) fn length(&self, table: Slot) -> usize {
        if self.get(table) != Value::Table {
            return 0;
        }
        // Safety: the slot has a table.
        unsafe { c::lua_objlen(self.state, table) }
    }
}

/// Pushing values. Each method returns the new slot.
impl Lua<'_> {
    /// Makes room for one value, which `push` pushes.
    fn push_with(&self, push: impl FnOnce(*mut lua_State)) -> Result<Slot, LuaError> {
        if self.shared.meter.is_exceeded() {
            self.check_budget()?;
        }
        // Safety: the state is valid.
        if unsafe { c::lua_checkstack(self.state, 1) } == 0 {
            return Err(LuaError::Message("stack overflow".to_owned()));
        }
        push(self.state);
        Ok(self.top())
    }

    /// Pushes a value. A table is a new one. What else cannot be made becomes nil.
    pub(super) fn push(&self, value: Value<'_>) -> Result<Slot, LuaError> {
        if let Value::Text(text) = value {
            self.shared.meter.has_capacity(text.len());
            self.spend(2 + text.len() / BYTES_PER_STEP)?;
            self.record_value_size(text.len());
        }

        // Safety: there is room, and Lua copies the text.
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

    /// Pushes a table with room for so many elements.
    pub(super) fn push_array(&self, length: usize) -> Result<Slot, LuaError> {
        let length = length.min(PREALLOCATED_MAX) as c_int;
        // Safety: there is room.
        self.push_with(|state| unsafe { c::lua_createtable(state, length, 0) })
    }

    /// Pushes what a slot has.
    pub(super) fn push_copy(&self, source: Slot) -> Result<Slot, LuaError> {
        require((1..=self.top()).contains(&source))?;
        // Safety: there is room, and the slot exists.
        self.push_with(|state| unsafe { c::lua_pushvalue(state, source) })
    }

    /// Pushes an element of a table.
    pub(super) fn push_element(&self, table: Slot, index: c_int) -> Result<Slot, LuaError> {
        require(self.get(table) == Value::Table)?;
        // Safety: there is room, and the slot has a table.
        self.push_with(|state| unsafe { c::lua_rawgeti_(state, table, index) })
    }

    /// Pushes what [`Lua::register`] has stored under a number.
    pub(super) fn push_registered(&self, number: u16) -> Result<Slot, LuaError> {
        let index = HANDLER + 1 + c_int::from(number);
        // Safety: there is room.
        self.push_with(|state| unsafe { c::lua_rawgeti_(state, c::LUA_REGISTRYINDEX, index) })
    }

    /// Pushes a function that does what `<` does.
    pub(super) fn push_less(&self) -> Result<Slot, LuaError> {
        // Safety: there is room.
        self.push_with(|state| unsafe { c::lua_pushcclosure(state, less, 0) })
    }

    /// Pushes a function that does what `table[key]` does.
    pub(super) fn push_index(&self) -> Result<Slot, LuaError> {
        // Safety: there is room.
        self.push_with(|state| unsafe { c::lua_pushcclosure(state, index, 0) })
    }

    /// Pushes the value that the current function was made with.
    pub(super) fn push_upvalue(&self) -> Result<Slot, LuaError> {
        // Safety: only `dispatch` has level 0, and its closures have this upvalue.
        require(unsafe { c::lua_getstack(self.state, 0, &mut mem::zeroed()) } != 0)?;
        // Safety: there is room.
        self.push_with(|state| unsafe { c::lua_pushvalue(state, c::lua_upvalueindex(1)) })
    }

    /// Pushes a table with Lua's own base, string, table and math libraries.
    pub(super) fn push_libraries(&mut self) -> Result<Slot, LuaError> {
        for open in [c::luaopen_base, c::luaopen_string, c::luaopen_table, c::luaopen_math] {
            // Safety: there is room.
            self.push_with(|state| unsafe { c::lua_pushcclosure(state, open, 0) })?;
            self.call(0, 0)?;
        }
        // Safety: there is room.
        self.push_with(|state| unsafe { c::lua_pushvalue(state, c::LUA_GLOBALSINDEX) })
    }

    /// Compiles a text, and pushes the function. It throws the compiler's error.
    pub(super) fn push_compiled(&self, text: &[u8]) -> Result<Slot, LuaError> {
        let mut source = Source { shared: self.shared, has_started: false, rest: text };
        let mut status = 0;
        // Safety: there is room, `lua_load` protects itself, and `source` outlives it. The parser
        // does not protect all its objects from the collector (CVE-2025-49844), so that is stopped.
        let slot = self.push_with(|state| unsafe {
            c::lua_gc(state, c::LUA_GCSTOP, 0);
            self.shared.may_raise.set(true);
            status = c::lua_load(state, read, (&raw mut source).cast(), c"@user_script".as_ptr());
            self.shared.may_raise.set(false);
            c::lua_gc(state, c::LUA_GCRESTART, 0);
        })?;

        self.shared.meter.take_uncharged_steps();
        // The text may have been cut, and then the function is not the script.
        self.check_budget()?;
        if status == 0 { Ok(slot) } else { Err(LuaError::Thrown) }
    }
}

/// Methods that take values from the top.
impl Lua<'_> {
    /// Checks that so many values may be taken, and returns the first of their slots.
    fn ensure_values(&self, values: c_int) -> Result<Slot, LuaError> {
        let top = self.top();
        require((1..=top - self.floor).contains(&values))?;
        Ok(top - values + 1)
    }

    /// Checks that a table may change.
    fn ensure_writable(&self, table: Slot) -> Result<(), LuaError> {
        require(!self.is_iterating && self.get(table) == Value::Table)
    }

    /// Removes a slot and all above it.
    pub(super) fn truncate_from(&mut self, slot: Slot) {
        if slot > self.floor && slot <= self.top() {
            // Safety: the stack only shrinks.
            unsafe { c::lua_settop(self.state, slot - 1) }
        }
    }

    /// Replaces a key with its value in a table.
    pub(super) fn get_raw(&mut self, table: Slot) -> Result<Slot, LuaError> {
        require(self.get(table) == Value::Table)?;
        let slot = self.ensure_values(1)?;
        // Safety: there are a table and a key.
        unsafe { c::lua_rawget_(self.state, table) };
        Ok(slot)
    }

    /// Takes a key and a value, and puts them into a table.
    pub(super) fn set(&mut self, table: Slot) -> Result<(), LuaError> {
        self.ensure_writable(table)?;
        match self.get(self.ensure_values(2)?) {
            Value::Nil => Err(self.throw_text(b"table index is nil")),
            Value::Number(key) if key.is_nan() => Err(self.throw_text(b"table index is NaN")),
            _ => {
                // Safety: the key is valid. The limit of memory is far below that of a table.
                unsafe { c::lua_rawset(self.state, table) };
                Ok(())
            }
        }
    }

    /// Takes a value, and makes it an element of a table.
    pub(super) fn set_element(&mut self, table: Slot, index: c_int) -> Result<(), LuaError> {
        self.ensure_writable(table)?;
        self.ensure_values(1)?;
        // Safety: there are a table and a value.
        unsafe { c::lua_rawseti_(self.state, table, index) };
        Ok(())
    }

    /// Takes a table, and makes it the metatable of a table, or of all strings.
    pub(super) fn set_metatable(&mut self, target: Slot) -> Result<(), LuaError> {
        self.ensure_writable(self.ensure_values(1)?)?;
        require(matches!(self.get(target), Value::Table | Value::Text(_)))?;
        // Safety: both slots have the right types.
        unsafe { c::lua_setmetatable(self.state, target) };
        Ok(())
    }

    /// Takes a table, and makes it the globals of all scripts that are compiled later.
    pub(super) fn set_globals(&mut self) -> Result<(), LuaError> {
        self.ensure_writable(self.ensure_values(1)?)?;
        // Safety: there is a table on top.
        unsafe { c::lua_replace(self.state, c::LUA_GLOBALSINDEX) };
        Ok(())
    }

    /// Takes a value, and stores it where no script can reach it.
    pub(super) fn register(&mut self, number: u16) -> Result<(), LuaError> {
        let index = HANDLER + 1 + c_int::from(number);
        self.ensure_values(1)?;
        // Safety: there is a value.
        unsafe { c::lua_rawseti_(self.state, c::LUA_REGISTRYINDEX, index) };
        Ok(())
    }

    /// Replaces a value with a function. That can [get the value](Lua::push_upvalue). If the value is a
    /// function of Lua's library, it is the [original](FunctionOutcome::Delegate).
    pub(super) fn make_closure(&mut self, function: Function) -> Result<Slot, LuaError> {
        let slot = self.ensure_values(1)?;
        // Safety: there is room, and then there are two upvalues.
        self.push_with(|state| unsafe {
            c::lua_pushlightuserdata(state, function as *mut c_void);
            c::lua_pushcclosure(state, dispatch, 2);
        })?;
        Ok(slot)
    }

    /// Takes a function and its arguments, calls it, and pushes so many results.
    pub(super) fn call(&mut self, arguments: c_int, results: c_int) -> Result<(), LuaError> {
        require((0..=1).contains(&results))?;
        let function = self.ensure_values(arguments + 1)?;
        // Safety: there is room, and the slot exists.
        self.push_with(|state| unsafe {
            c::lua_rawgeti_(state, c::LUA_REGISTRYINDEX, HANDLER);
            c::lua_insert(state, function);
        })?;

        let result = self.protected_call(arguments, results, function);
        // Safety: the handler is still in this slot.
        unsafe { c::lua_remove(self.state, function) };
        result
    }

    /// The same with all results, for a caller that catches the error.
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
        // Safety: the values are there, and a result takes the slot of the function.
        let status = unsafe { c::lua_pcall(self.state, arguments, results, handler) };
        self.shared.may_raise.set(false);
        self.shared.depth.set(depth);

        self.spend(STEPS_PER_CALL as usize)?;
        if status == 0 { Ok(()) } else { Err(LuaError::Thrown) }
    }

    /// Gives `visit` the slot of each key of a table. The next slot has its value.
    pub(super) fn for_each_entry(
        &mut self,
        table: Slot,
        mut visit: impl FnMut(&mut Lua<'_>, Slot) -> Result<(), LuaError>,
    ) -> Result<(), LuaError> {
        require(self.get(table) == Value::Table)?;
        // A table that was emptied is as much work as it was before.
        self.shared.record_call(false);
        self.check_budget()?;

        let key = self.push(Value::Nil)?;
        // This makes room for the value.
        self.push(Value::Nil)?;

        let mut inner = Lua { floor: key, is_iterating: true, ..*self };
        loop {
            inner.truncate_from(key + 1);
            // Safety: there is room. `inner` can change neither the key nor the table.
            if unsafe { c::lua_next(self.state, table) } == 0 {
                return Ok(());
            }
            inner.spend(3)?;
            visit(&mut inner, key)?;
        }
    }

    /// An error with this text, and without a line.
    pub(super) fn throw_text(&self, text: &[u8]) -> LuaError {
        self.push(Value::Text(text)).err().unwrap_or(LuaError::Thrown)
    }
}

/// A mistake of ours in using the stack is an error of the script, and harms nothing.
fn require(is_right: bool) -> Result<(), LuaError> {
    if is_right { Ok(()) } else { Err(LuaError::Message("invalid use of the stack".to_owned())) }
}
