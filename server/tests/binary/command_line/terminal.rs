//! Runs the binary on a pseudo-terminal, as a user at a keyboard does.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::Child;
use std::sync::mpsc;

use calamus_harness::process::clean_command;
use nix::pty::{Winsize, openpty};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::termios::{LocalModes, tcgetattr};

use crate::common::{BINARY, LIMIT, wait_for};

pub const CTRL_C: &str = "\x03";
pub const CTRL_D: &str = "\x04";
pub const UP: &str = "\x1b[A";
/// The editor turns bracketed paste on when it begins to read a line, and not when it redraws one.
const READS_A_LINE: &str = "\x1b[?2004h";

pub struct Terminal {
    child: Child,
    keyboard: File,
    output: mpsc::Receiver<Vec<u8>>,
    unread: Vec<u8>,
}

impl Terminal {
    /// Runs `calamus` with the words of `line`. `home` is also its working directory.
    pub fn start(home: &Path, line: &str) -> Terminal {
        let size = Winsize {
            ws_row: 50,
            ws_col: 200,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let pair = openpty(&size, None).unwrap();
        for end in [&pair.master, &pair.slave] {
            fcntl_setfd(end, FdFlags::CLOEXEC).unwrap();
        }
        // Only a controlling terminal turns Ctrl-C into a signal.
        let child = clean_command("setsid")
            .args(["--ctty", BINARY])
            .args(line.split(' '))
            .current_dir(home)
            .env("HOME", home)
            .env("TERM", "xterm")
            .env_remove("XDG_STATE_HOME")
            .stdin(pair.slave.try_clone().unwrap())
            .stdout(pair.slave.try_clone().unwrap())
            .stderr(pair.slave)
            .spawn()
            .unwrap();

        let keyboard = File::from(pair.master);
        let mut screen = keyboard.try_clone().unwrap();
        // Without a buffer, a command cannot print far ahead of the test.
        let (sender, output) = mpsc::sync_channel(0);
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(length @ 1..) = screen.read(&mut piece) {
                let _ = sender.send(piece[..length].to_vec());
            }
        });
        Terminal {
            child,
            keyboard,
            output,
            unread: Vec::new(),
        }
    }

    pub fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for `words`, and returns the output up to their end.
    #[track_caller]
    pub fn expect(&mut self, words: &str) -> String {
        loop {
            if let Some(start) = memchr::memmem::find(&self.unread, words.as_bytes()) {
                let read: Vec<_> = self.unread.drain(..start + words.len()).collect();
                return String::from_utf8_lossy(&read).into_owned();
            }
            match self.output.recv_timeout(LIMIT) {
                Ok(piece) => self.unread.extend(piece),
                Err(_) => panic!("no {words:?} in {}", self.unread.escape_ascii()),
            }
        }
    }

    /// Waits for the shell's next prompt, and returns the output before it.
    #[track_caller]
    pub fn prompt(&mut self) -> String {
        self.expect(READS_A_LINE) + &self.expect("calamus> ")
    }

    /// Presses the keys and Enter, and asserts that `answer` appears before the next prompt.
    #[track_caller]
    pub fn enter(&mut self, keys: &str, answer: &str) {
        self.press(&format!("{keys}\r"));
        let shown = self.prompt();
        assert!(shown.contains(answer), "no {answer:?} in {shown:?}");
    }

    pub fn wait_until_echo_is_off(&self) {
        wait_for("a hidden input", || {
            let modes = tcgetattr(&self.keyboard).unwrap().local_modes;
            (!modes.contains(LocalModes::ECHO)).then_some(())
        });
    }

    pub fn exit_code(&mut self) -> Option<i32> {
        wait_for("the exit", || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}
