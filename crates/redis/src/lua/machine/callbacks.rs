//! The functions that Lua calls from C. The invariants of [`machine`](super) apply.
//!
//! Lua may `longjmp` out of these functions, so they hold nothing with a destructor when they call
//! an API function that can raise.

use std::alloc::{self, Layout};
use std::ffi::{c_char, c_int, c_void};
use std::mem;
use std::ptr;

use mlua_sys::{self as c, lua_State};

use super::{Function, FunctionOutcome, Lua, LuaError, STEPS_PER_CALL, Shared, Slot};

const PARSED_BYTES_PER_CLOCK_CHECK: usize = 128;

/// The alignment that Lua's objects need.
const ALIGN: usize = 8;

/// How many stack frames to search for a script line.
const FRAMES_MAX: c_int = 7;

/// A function's result in a form that has no destructor. An error's message or value is on top of
/// the stack.
#[derive(Clone, Copy)]
enum DispatchOutcome {
    Done(FunctionOutcome),
    Message,
    Argument(Slot),
    Thrown,
}

/// Runs `function`, and moves any error message to the Lua stack. Not inlined, so that its frame is
/// gone before `dispatch` raises.
#[inline(never)]
fn invoke(mut lua: Lua<'_>, function: Function) -> DispatchOutcome {
    let (dispatch_outcome, text) = match function(&mut lua) {
        Ok(outcome) => return DispatchOutcome::Done(outcome),
        Err(LuaError::Thrown) if lua.top() > 0 => return DispatchOutcome::Thrown,
        Err(LuaError::Thrown | LuaError::OverBudget) => (DispatchOutcome::Thrown, String::new()),
        Err(LuaError::Message(text)) => (DispatchOutcome::Message, text),
        Err(LuaError::Argument(at, text)) => (DispatchOutcome::Argument(at), text),
    };
    // SAFETY: The function has returned, so nothing borrows from the stack. The emptied stack has
    // capacity, and allocation is not refused.
    unsafe {
        c::lua_settop(lua.state, 0);
        c::lua_pushlstring(lua.state, text.as_ptr().cast(), text.len());
    }
    dispatch_outcome
}

/// Runs the `Function` in the second upvalue, then returns, delegates or raises.
///
/// # Safety
///
/// Must be called by Lua, through a closure from `make_closure`.
pub(super) unsafe extern "C-unwind" fn dispatch(state: *mut lua_State) -> c_int {
    // SAFETY: `make_closure` stored a `Function` in the second upvalue, which scripts cannot
    // change. Raising is sound, because this runs within a protected call and no local has a
    // destructor.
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
                // The original runs in this frame, so it must have no upvalues: it would see this
                // closure's instead.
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

/// Charges for instructions and calls, and aborts a script that has exceeded its budget.
///
/// # Safety
///
/// Must be called by Lua, as the hook of a `Machine`.
pub(super) unsafe extern "C-unwind" fn hook(state: *mut lua_State, event: *mut c::lua_Debug) {
    // SAFETY: A hook gets a valid event and 20 free slots, and may raise. No local has a
    // destructor.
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

/// Records the innermost script line on the call stack, and returns the error unchanged.
///
/// This is the only error handler. Hooks may be disabled while a handler runs, so a script must
/// never supply one.
///
/// # Safety
///
/// Must be called by Lua, as the error handler of a `Machine`.
pub(super) unsafe extern "C-unwind" fn record_error_line(state: *mut lua_State) -> c_int {
    // SAFETY: All zeros is a valid `lua_Debug`. `lua_getinfo` gets only frames that `lua_getstack`
    // filled in, and pushes nothing for `l`.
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

/// Returns whether the first argument is less than the second.
///
/// # Safety
///
/// Must be called by Lua.
pub(super) unsafe extern "C-unwind" fn less(state: *mut lua_State) -> c_int {
    // SAFETY: `lua_lessthan` accepts absent arguments, and this frame has nothing to drop.
    unsafe { c::lua_pushboolean(state, c::lua_lessthan(state, 1, 2)) };
    1
}

/// Indexes the first argument with the second.
///
/// # Safety
///
/// Must be called by Lua.
pub(super) unsafe extern "C-unwind" fn index(state: *mut lua_State) -> c_int {
    // SAFETY: Both slots exist after `lua_settop`, and this frame has nothing to drop.
    unsafe {
        c::lua_settop(state, 2);
        c::lua_gettable_(state, 1);
    }
    1
}

/// The script text that the parser has not read yet.
pub(super) struct Source<'a> {
    pub(super) shared: &'a Shared,
    pub(super) has_started: bool,
    pub(super) rest: &'a [u8],
}

/// Feeds the parser small chunks, so that the clock is checked during compilation. Ends the input
/// if the budget is exceeded.
///
/// # Safety
///
/// `source` must point to a [`Source`] that is not otherwise borrowed, and `length` must be
/// writable.
pub(super) unsafe extern "C-unwind" fn read(
    _: *mut lua_State,
    source: *mut c_void,
    length: *mut usize,
) -> *const c_char {
    // SAFETY: The caller passes the `Source` from `push_compiled`.
    let source = unsafe { &mut *source.cast::<Source<'_>>() };
    source.shared.meter.take_uncharged_steps();
    source.shared.check_clock();

    // Lua recognizes bytecode by its first byte. The leading space forces it to parse the input as
    // source text.
    let piece = if !mem::replace(&mut source.has_started, true) {
        b" "
    } else if source.shared.spend(0).is_ok() {
        let length = source.rest.len().min(PARSED_BYTES_PER_CLOCK_CHECK);
        source.rest.split_off(..length).unwrap_or_default()
    } else {
        &[]
    };
    // SAFETY: The caller passes a writable `length`.
    unsafe { *length = piece.len() };
    piece.as_ptr().cast()
}

/// Allocates, resizes or frees a block for Lua, and enforces the memory limit.
///
/// # Safety
///
/// `shared` must point to a live [`Shared`]. `block` must be null, or a block of `old` bytes from
/// this function.
pub(super) unsafe extern "C" fn allocate(
    shared: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    // SAFETY: `Machine` keeps its `Shared` alive until the state is closed.
    let shared = unsafe { &*shared.cast::<Shared>() };
    let may_refuse = new > old && shared.may_raise.get();
    if new > old && !shared.meter.check_capacity(new - old) && may_refuse {
        return ptr::null_mut();
    }

    // SAFETY: `block` is null or was allocated with the layout for `old`, and no allocation has
    // size zero. `new` is within the memory limit or is the size of a copy of existing data, so it
    // is far below `isize::MAX`.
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
            // Marks the memory limit as exceeded.
            shared.meter.check_capacity(usize::MAX);
            return ptr::null_mut();
        }
        moved
    };

    shared.meter.resize(old, new);
    shared.record_value_size(new);
    moved.cast()
}
