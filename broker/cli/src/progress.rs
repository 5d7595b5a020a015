//! Progress bars. A bar is drawn on stderr, only if that is a terminal, and is erased when it is dropped, so scripts
//! and logs never see one. Drop the bar before printing results.

use std::{
    io,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use busbar_views::reporter::{Reporter, Step};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle, TermLike, WeakProgressBar};

/// How often a bar is redrawn without progress, so that its times stay current.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// The most frames in a second, and the width of a terminal that does not tell its size.
const FRAMES_PER_SECOND: u8 = 20;
const DEFAULT_COLUMNS: u16 = 80;

/// The bar on stderr. It is global because stderr is.
static VISIBLE: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// A progress bar. A command shows one at a time.
pub(crate) struct Progress {
    bar: ProgressBar,
}

impl Progress {
    /// A bar for `total` bytes, with the rate and the remaining time.
    pub(crate) fn bytes(label: impl Into<String>, total: u64) -> Self {
        Self::new(label.into(), total, "{prefix} [{wide_bar}] {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left {msg}")
    }

    /// A bar for `total` items, such as moves, with the elapsed time.
    pub(crate) fn items(label: impl Into<String>, total: u64) -> Self {
        Self::new(label.into(), total, "{prefix} [{wide_bar}] {human_pos}/{human_len}, {elapsed} {msg}")
    }

    fn new(label: String, total: u64, template: &str) -> Self {
        let style = ProgressStyle::with_template(template).expect("the templates are valid").progress_chars("=> ");
        let bar = ProgressBar::new(total).with_style(style).with_prefix(label).with_finish(ProgressFinish::AndClear);
        if !bar.is_hidden() {
            let terminal = Terminal::new(|frame| crate::stderr::Stderr::Diagnostic.print(frame));
            bar.set_draw_target(ProgressDrawTarget::term_like_with_hz(Box::new(terminal), FRAMES_PER_SECOND));
            bar.enable_steady_tick(REDRAW_INTERVAL);
            *VISIBLE.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.downgrade());
        }
        Self { bar }
    }

    /// Sets how much is done, and of how much: a total may change while the work goes on.
    pub(crate) fn set(&self, done: u64, total: u64) {
        self.bar.update(|state| {
            state.set_len(total.max(done));
            state.set_pos(done);
        });
    }

    /// Sets the text after the numbers.
    pub(crate) fn set_message(&self, message: impl Into<String>) {
        self.bar.set_message(message.into());
    }
}

impl Step for Progress {
    fn set(&self, done: u64, total: u64) {
        Progress::set(self, done, total);
    }

    fn set_message(&self, message: &str) {
        Progress::set_message(self, message);
    }
}

/// Hands each frame of a bar to `print`, as one piece. A bar is drawn under the lock that its updates take, so a direct
/// write to a terminal that hangs would stop the work.
#[derive(Debug)]
struct Terminal {
    frame: Mutex<String>,
    print: fn(Vec<u8>),
}

impl Terminal {
    fn new(print: fn(Vec<u8>)) -> Self {
        Self { frame: Mutex::default(), print }
    }

    /// `direction` is the final letter of an ANSI sequence, for which a count of 0 would mean 1.
    fn move_cursor(&self, count: usize, direction: char) -> io::Result<()> {
        if count == 0 { Ok(()) } else { self.write_str(&format!("\x1b[{count}{direction}")) }
    }
}

impl TermLike for Terminal {
    fn width(&self) -> u16 {
        let columns = crossterm::terminal::window_size().map_or(0, |size| size.columns);
        if columns == 0 { DEFAULT_COLUMNS } else { columns }
    }

    fn move_cursor_up(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'A')
    }

    fn move_cursor_down(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'B')
    }

    fn move_cursor_right(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'C')
    }

    fn move_cursor_left(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'D')
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(&format!("{text}\n"))
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        self.frame.lock().unwrap_or_else(PoisonError::into_inner).push_str(text);
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        self.write_str("\r\x1b[2K")
    }

    fn flush(&self) -> io::Result<()> {
        let frame = std::mem::take(&mut *self.frame.lock().unwrap_or_else(PoisonError::into_inner));
        if !frame.is_empty() {
            (self.print)(frame.into_bytes());
        }
        Ok(())
    }
}

/// Shows an operation's notes and progress on stderr.
pub(crate) struct Stderr;

impl Reporter for Stderr {
    fn note(&self, text: &str) {
        crate::output::diagnose(text);
    }

    fn step(&self, label: &str, total: u64) -> Box<dyn Step> {
        Box::new(Progress::items(label, total))
    }
}

/// Runs `print` with the bar erased, so that its lines appear above the bar.
pub(crate) fn suspend(print: impl FnOnce()) {
    let visible = VISIBLE.lock().unwrap_or_else(PoisonError::into_inner).as_ref().and_then(WeakProgressBar::upgrade);
    match visible {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_is_drawn_and_erased_in_whole_frames() {
        static FRAMES: Mutex<Vec<String>> = Mutex::new(Vec::new());
        let terminal = Terminal::new(|frame| FRAMES.lock().unwrap().push(String::from_utf8(frame).unwrap()));
        let progress = Progress::items("moves", 10);
        progress.bar.set_draw_target(ProgressDrawTarget::term_like(Box::new(terminal)));
        progress.set(3, 10);
        drop(progress);

        let frames = FRAMES.lock().unwrap();
        assert!(frames.iter().any(|frame| frame.contains("3/10")), "{frames:?}");
        assert!(frames.last().unwrap().contains("\x1b[2K"), "{frames:?}");
        assert!(!frames.last().unwrap().contains("moves"), "{frames:?}");
    }

    #[test]
    fn a_bar_is_never_more_than_full() {
        for progress in [Progress::bytes("orders.txt", 10), Progress::items("moves", 10)] {
            progress.set(12, 10);
            progress.set_message("waiting");
            assert_eq!((progress.bar.position(), progress.bar.length()), (12, Some(12)));
        }
    }
}
