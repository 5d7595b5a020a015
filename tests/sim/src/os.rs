//! Replaces the operating system's time and randomness with simulated ones. This is the only module with `unsafe` code.
//!
//! Dependencies call the C library directly: `HashMap` for its hash keys, tokio for the branch order of `select!` and
//! for I/O events, and `Instant::now` for the time. This program therefore defines its own `getrandom`, `clock_gettime`
//! and `epoll_wait`, which the linker prefers. On a thread that has called [`begin`] they use the seed and the
//! simulated time, and never report an I/O event. On other threads they behave normally. The module also wraps `fork`.

#![expect(unsafe_code, reason = "overrides functions of the C library")]

use std::{
    cell::Cell,
    ffi::{c_int, c_uint},
    io,
    mem::MaybeUninit,
    os::fd::BorrowedFd,
    ptr, slice,
    time::{Duration, Instant, SystemTime},
};

use rustix::{
    event::epoll,
    process::Pid,
    rand::{GetRandomFlags, getrandom as system_random},
    time::{ClockId, Timespec, clock_gettime as system_clock},
};

use crate::rng::SimRng;

/// The wall-clock time at the start of a simulation: 2026-01-01.
const CALENDAR_START_S: i64 = 1_767_225_600;
/// The monotonic clock at the start, as on a machine that has been up for a while.
const UPTIME_START: Duration = Duration::from_secs(1_000_000);
/// After this many clock reads without progress the caller is busy-waiting, so time advances by a microsecond.
const BUSY_WAIT_READS: u32 = 100_000;

thread_local! {
    static RNG: Cell<Option<SimRng>> = const { Cell::new(None) };
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The number of clock reads since time last advanced.
    static CLOCK_READS: Cell<u32> = const { Cell::new(0) };
    /// How far wall clocks have skipped ahead.
    static SKIPPED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The timeout of the last `epoll_wait`, in milliseconds. Negative means infinite.
    static EPOLL_TIMEOUT_MS: Cell<c_int> = const { Cell::new(0) };
}

/// Makes this thread simulated, with `seed` and at time zero.
///
/// # Panics
/// If the linker has chosen the C library's functions, which would make runs nondeterministic.
pub fn begin(seed: u64) {
    RNG.set(Some(SimRng::new(seed)));
    ELAPSED.set(Some(Duration::ZERO));
    let now = Instant::now();
    let first = rand::random::<u64>();
    let calendar = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    assert!(calendar.as_secs() as i64 == CALENDAR_START_S, "the system's clock is not the simulation's");
    assert!(now.elapsed() == Duration::ZERO, "time passes by itself");
    let used = RNG.take().is_some_and(|rng| rng != SimRng::new(seed));
    assert!(used, "random numbers such as {first} are not the simulation's");
    RNG.set(Some(SimRng::new(seed ^ first)));
}

/// Sets how much simulated time has passed on this thread.
pub fn set_elapsed(elapsed: Duration) {
    ELAPSED.set(Some(elapsed));
    CLOCK_READS.set(0);
}

/// How much simulated time has passed on this thread.
pub fn elapsed() -> Duration {
    ELAPSED.get().unwrap_or_default()
}

/// The true time of day, in milliseconds since the Unix epoch.
pub fn unix_ms() -> i64 {
    CALENDAR_START_S * 1_000 + (elapsed() + SKIPPED.get()).as_millis() as i64
}

/// Advances all wall clocks, but not the monotonic clock.
pub fn skip_days(days: u32) {
    SKIPPED.set(SKIPPED.get() + Duration::from_secs(24 * 3600) * days);
}

/// The timeout of this thread's last `epoll_wait`. `None` means infinite.
pub fn epoll_timeout() -> Option<Duration> {
    u64::try_from(EPOLL_TIMEOUT_MS.get()).ok().map(Duration::from_millis)
}

unsafe extern "C" {
    #[link_name = "fork"]
    fn c_fork() -> c_int;
}

/// Forks. Returns the child's pid in the parent and `None` in the child.
///
/// # Errors
/// The system cannot create another process.
///
/// # Panics
/// If this process has other threads, whose locks the child could wait for forever.
pub fn fork() -> io::Result<Option<Pid>> {
    assert_eq!(std::fs::read_dir("/proc/self/task")?.count(), 1, "only a process with one thread can fork");
    // SAFETY: there is no other thread that could hold a lock that the child needs.
    match unsafe { c_fork() } {
        -1 => Err(io::Error::last_os_error()),
        copy => Ok(Pid::from_raw(copy)),
    }
}

/// Overrides the C library's function.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
    if len == 0 {
        return 0;
    }
    // SAFETY: the caller's promise; bytes that may not be initialised are written, never read.
    let buffer = unsafe { slice::from_raw_parts_mut(buffer.cast::<MaybeUninit<u8>>(), len) };
    match RNG.take() {
        Some(mut rng) => {
            for byte in buffer {
                byte.write(rng.draw() as u8);
            }
            RNG.set(Some(rng));
            isize::try_from(len).unwrap_or(isize::MAX)
        }
        None => match system_random(buffer, GetRandomFlags::from_bits_retain(flags)) {
            Ok((filled, _)) => isize::try_from(filled.len()).unwrap_or(isize::MAX),
            Err(_) => -1,
        },
    }
}

/// The simulated time for a clock read. It also detects busy-waiting.
fn read_clock() -> Option<Duration> {
    let elapsed = ELAPSED.get()?;
    CLOCK_READS.set(CLOCK_READS.get() + 1);
    if CLOCK_READS.get() >= BUSY_WAIT_READS {
        set_elapsed(elapsed + Duration::from_micros(1));
    }
    Some(elapsed)
}

/// Overrides the C library's function.
///
/// # Safety
/// `time` must be valid for a write of a `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    let Ok(clock) = ClockId::try_from(clock) else { return -1 };
    let now = match (read_clock(), clock) {
        (Some(elapsed), ClockId::Realtime | ClockId::RealtimeCoarse) => {
            let passed = elapsed + SKIPPED.get();
            Timespec { tv_sec: CALENDAR_START_S + passed.as_secs() as i64, tv_nsec: passed.subsec_nanos().into() }
        }
        (Some(elapsed), ClockId::Monotonic | ClockId::MonotonicCoarse | ClockId::Boottime) => {
            let up = UPTIME_START + elapsed;
            Timespec { tv_sec: up.as_secs() as i64, tv_nsec: up.subsec_nanos().into() }
        }
        _ => system_clock(clock),
    };
    // SAFETY: the caller's promise.
    unsafe { ptr::write(time, now) };
    0
}

/// Overrides the C library's function.
///
/// # Safety
/// `events` must be valid for writes of `events_max` events, and `epoll` must be open.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut epoll::Event,
    events_max: c_int,
    timeout_ms: c_int,
) -> c_int {
    if ELAPSED.get().is_some() {
        EPOLL_TIMEOUT_MS.set(timeout_ms);
        return 0;
    }
    let events_max = usize::try_from(events_max).unwrap_or_default();
    // SAFETY: the caller's promise; events that may not be initialised are written, never read.
    let events = unsafe { slice::from_raw_parts_mut(events.cast::<MaybeUninit<epoll::Event>>(), events_max) };
    // SAFETY: the caller's promise.
    let epoll = unsafe { BorrowedFd::borrow_raw(epoll) };
    let epoll_timeout = u32::try_from(timeout_ms).ok().map(|timeout_ms| Timespec {
        tv_sec: (timeout_ms / 1_000).into(),
        tv_nsec: (timeout_ms % 1_000 * 1_000_000).into(),
    });
    // An interrupted wait reports no events, and the caller retries.
    epoll::wait(epoll, events, epoll_timeout.as_ref()).map_or(0, |(ready, _)| ready.len() as c_int)
}

#[cfg(test)]
mod tests {
    use std::{collections::hash_map::RandomState, hash::BuildHasher as _, thread};

    use super::*;

    #[test]
    fn a_seed_controls_time_and_randomness_of_its_thread_only() {
        let draw = |seed| {
            let drawn = thread::spawn(move || {
                begin(seed);
                let began = Instant::now();
                set_elapsed(Duration::from_millis(5));
                assert_eq!(began.elapsed(), Duration::from_millis(5));
                while began.elapsed() == Duration::from_millis(5) {} // it ends
                (rand::random::<u64>(), RandomState::new().hash_one(1))
            });
            drawn.join().expect("no panic")
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        let real = thread::spawn(|| (rand::random::<u64>(), Instant::now())).join().expect("no panic");
        assert_ne!(real.0, thread::spawn(rand::random::<u64>).join().expect("no panic"));
        assert!(real.1.elapsed() > Duration::ZERO);
    }
}
