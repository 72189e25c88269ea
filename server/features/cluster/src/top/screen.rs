//! The terminal's alternate screen, which is given back as it was found.

use std::io::{self, Read, Write, stdin, stdout};

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::sync::oneshot;

/// Switches to the alternate screen, and hides the cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[2K";

/// The columns and rows of the terminal, or 80 and 24 without one.
pub fn size() -> (usize, usize) {
    let found = tcgetwinsize(stdout())
        .ok()
        .filter(|size| size.ws_col > 0 && size.ws_row > 0);
    found.map_or((80, 24), |size| (size.ws_col.into(), size.ws_row.into()))
}

pub struct Screen {
    /// The modes of stdin before they were changed.
    modes: Option<Termios>,
}

impl Screen {
    pub fn open() -> io::Result<Screen> {
        write(ENTER).map(|()| Screen { modes: None })
    }

    /// Completes when `q` is pressed. Fails if stdin is not a terminal.
    pub fn quit_key(&mut self) -> oneshot::Receiver<()> {
        let (pressed, quit) = oneshot::channel();
        self.modes = tcgetattr(stdin()).ok();
        if let Some(mut modes) = self.modes.clone() {
            modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            modes.special_codes[SpecialCodeIndex::VMIN] = 1;
            let _ = tcsetattr(stdin(), OptionalActions::Now, &modes);
            std::thread::spawn(|| {
                let mut keys = stdin().lock().bytes().map_while(Result::ok);
                if keys.any(|key| key == b'q') {
                    let _ = pressed.send(());
                }
            });
        }
        quit
    }

    /// Replaces the screen with as many lines as fit.
    pub fn draw(&self, lines: &[String]) -> io::Result<()> {
        let shown: Vec<_> = (0..size().1)
            .map(|row| format!("{CLEAR_LINE}{}", lines.get(row).map_or("", String::as_str)))
            .collect();
        write(&format!("{HOME}{}", shown.join("\r\n")))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = write(LEAVE);
        if let Some(modes) = &self.modes {
            let _ = tcsetattr(stdin(), OptionalActions::Flush, modes);
        }
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}
