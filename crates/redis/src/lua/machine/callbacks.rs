//! The functions that Lua's C library calls. The rules in [`machine`](super) apply to them.

use std::alloc::{self, Layout};
use std::ffi::{c_char, c_int, c_void};
use std::mem;
use std::ptr;

use mlua_sys::{self as c, lua_State};

use super::{Function, FunctionOutcome, Lua, LuaError, STEPS_PER_CALL, Shared, Slot};

/// The parser stops after so many bytes, to read the clock.
const PARSED_BYTES_PER_CLOCK_CHECK: usize = 128;

/// No type of Lua needs more.
const ALIGN: usize = 8;

/// The line of an error is sought in so many of the innermost calls.
const FRAMES_MAX: c_int = 7;

/// How [`dispatch`] ends. It owns nothing, and any message is on top of the stack.
#[derive(Clone, Copy)]
enum DispatchOutcome {
    Done(FunctionOutcome),
    Message,
    Argument(Slot),
    Thrown,
}

/// Runs a [`Function`]. All that it owns is dropped when this returns.
#[inline(never)]
fn invoke(mut lua: Lua<'_>, function: Function) -> DispatchOutcome {
    let (dispatch_outcome, text) = match function(&mut lua) {
        Ok(outcome) => return DispatchOutcome::Done(outcome),
        Err(LuaError::Thrown) if lua.top() > 0 => return DispatchOutcome::Thrown,
        Err(LuaError::Thrown | LuaError::OverBudget) => (DispatchOutcome::Thrown, String::new()),
        Err(LuaError::Message(text)) => (DispatchOutcome::Message, text),
        Err(LuaError::Argument(at, text)) => (DispatchOutcome::Argument(at), text),
    };
    // Safety: the function has returned, so nothing borrows from the stack. An empty one has room.
    unsafe {
        c::lua_settop(lua.state, 0);
        c::lua_pushlstring(lua.state, text.as_ptr().cast(), text.len());
    }
    dispatch_outcome
}

/// Lua calls this for each [`Function`].
pub(super) unsafe extern "C-unwind" fn dispatch(state: *mut lua_State) -> c_int {
    // Safety: `make_function` has made the closure, and scripts cannot change its upvalues. Lua
    // has called us within a protected call, and this frame owns nothing, so it may raise errors.
    unsafe {
        let shared = Shared::from_state(state);
        let argument_count = c::lua_gettop(state);
        let function = c::lua_touserdata(state, c::lua_upvalueindex(2));
        let function = mem::transmute::<*mut c_void, Function>(function);
        let lua = Lua { state, shared, argument_count, floor: argument_count, is_iterating: false };

        shared.may_raise.set(false);
        let dispatch_outcome = invoke(lua, function);
        shared.may_raise.set(true);

        let top = c::lua_gettop(state);
        match dispatch_outcome {
            DispatchOutcome::Done(FunctionOutcome::Values(values)) => return values.clamp(0, top),
            DispatchOutcome::Done(outcome) => {
                if let FunctionOutcome::DelegateWith(at) = outcome
                    && (1..top).contains(&at)
                {
                    c::lua_replace(state, at);
                    c::lua_settop(state, argument_count.max(at));
                }
                // An original that has upvalues would find ours instead.
                let upvalue = c::lua_upvalueindex(1);
                return match c::lua_tocfunction(state, upvalue) {
                    Some(original) if c::lua_getupvalue(state, upvalue, 1).is_null() => {
                        original(state)
                    }
                    _ => 0,
                };
            }
            DispatchOutcome::Message => {
                c::luaL_where(state, 1);
                c::lua_insert(state, 1);
                c::lua_concat(state, 2);
            }
            DispatchOutcome::Argument(at) => {
                return c::luaL_argerror(state, at, c::lua_tostring(state, 1));
            }
            DispatchOutcome::Thrown => {}
        }
        c::lua_error(state)
    }
}

/// Lua calls this before each call, and after each interval of instructions.
pub(super) unsafe extern "C-unwind" fn hook(state: *mut lua_State, event: *mut c::lua_Debug) {
    // Safety: a hook gets a valid event, has room for 20 values, and may raise an error.
    unsafe {
        let shared = Shared::from_state(state);
        let is_call = (*event).event == c::LUA_HOOKCALL;
        let interval = shared.meter.interval();
        shared.record_call(!is_call);
        let is_over = shared.spend(if is_call { STEPS_PER_CALL } else { interval as u64 }).is_err();
        if is_over {
            c::lua_pushnil(state);
            c::lua_error(state)
        }
    }
}

/// The only handler of errors. Hooks may be off while one runs, so none may come from a script.
pub(super) unsafe extern "C-unwind" fn record_error_line(state: *mut lua_State) -> c_int {
    // Safety: zeros are a valid `lua_Debug`, and asking for the line pushes nothing.
    unsafe {
        let shared = Shared::from_state(state);
        let mut frame = mem::zeroed::<c::lua_Debug>();
        for level in 1..=FRAMES_MAX {
            if shared.error_line.get().is_none()
                && c::lua_getstack(state, level, &raw mut frame) != 0
            {
                c::lua_getinfo(state, c"l".as_ptr(), &raw mut frame);
                shared.error_line.set(Some(frame.currentline).filter(|&error_line| error_line > 0));
            }
        }
    }
    1
}

/// Does what `<` does.
pub(super) unsafe extern "C-unwind" fn less(state: *mut lua_State) -> c_int {
    // Safety: Lua accepts absent arguments here, and this frame owns nothing.
    unsafe { c::lua_pushboolean(state, c::lua_lessthan(state, 1, 2)) };
    1
}

/// Does what `table[key]` does.
pub(super) unsafe extern "C-unwind" fn index(state: *mut lua_State) -> c_int {
    // Safety: there are two values then, and this frame owns nothing.
    unsafe {
        c::lua_settop(state, 2);
        c::lua_gettable_(state, 1);
    }
    1
}

/// A text that the parser reads.
pub(super) struct Source<'a> {
    pub(super) shared: &'a Shared,
    pub(super) has_started: bool,
    pub(super) rest: &'a [u8],
}

/// Gives the parser the next piece of a [`Source`].
pub(super) unsafe extern "C-unwind" fn read(
    _: *mut lua_State,
    source: *mut c_void,
    length: *mut usize,
) -> *const c_char {
    // Safety: `push_compiled` has passed this pointer.
    let source = unsafe { &mut *source.cast::<Source<'_>>() };
    source.shared.meter.take_uncharged_steps();
    source.shared.check_clock();

    let piece = if !mem::replace(&mut source.has_started, true) {
        // Lua knows bytecode by its first byte. After a blank, all is text.
        b" "
    } else if source.shared.spend(0).is_ok() {
        let length = source.rest.len().min(PARSED_BYTES_PER_CLOCK_CHECK);
        source.rest.split_off(..length).unwrap_or_default()
    } else {
        &[]
    };
    // Safety: Lua passes a valid pointer.
    unsafe { *length = piece.len() };
    piece.as_ptr().cast()
}

/// Allocates, resizes or frees a block of `old` bytes, and tells the meter.
pub(super) unsafe extern "C" fn allocate(
    shared: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    // Safety: `Machine::new` has given Lua this pointer.
    let shared = unsafe { &*shared.cast::<Shared>() };
    let may_refuse = new > old && shared.may_raise.get();
    if new > old && !shared.meter.has_capacity(new - old) && may_refuse {
        return ptr::null_mut();
    }

    // Safety: Lua passes a block of ours with its size, or null. A size that the meter admits is
    // far below `isize::MAX`, and so is that of a copy of something that exists.
    let moved = unsafe {
        let layout = |bytes| Layout::from_size_align_unchecked(bytes, ALIGN);
        let moved = match (block.is_null(), new) {
            (true, 0) => ptr::null_mut(),
            (true, _) => alloc::alloc(layout(new)),
            (false, 0) => {
                alloc::dealloc(block.cast(), layout(old));
                ptr::null_mut()
            }
            (false, _) => alloc::realloc(block.cast(), layout(old), new),
        };
        if moved.is_null() && new > 0 {
            if !may_refuse {
                alloc::handle_alloc_error(layout(new));
            }
            shared.meter.has_capacity(usize::MAX);
            return ptr::null_mut();
        }
        moved
    };

    shared.meter.resize(old, new);
    shared.record_value_size(new);
    moved.cast()
}
