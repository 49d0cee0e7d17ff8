//! Opens links in the desktop's browser.

/// The caller prints the link too, so it does no harm if there is no desktop or no browser.
pub fn open(link: &str) {
    // A link may come from a server, and the desktop would also open files and start programs.
    if link.starts_with("https://") || link.starts_with("http://") {
        show(link);
    }
}

#[cfg(unix)]
fn show(link: &str) {
    use std::process::Stdio;

    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let program = match cfg!(target_os = "macos") {
        true => "open",
        false if is_set("DISPLAY") || is_set("WAYLAND_DISPLAY") => "xdg-open",
        false => return,
    };
    let mut command = tokio::process::Command::new(program);
    if let Ok(mut opened) = command.arg(link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        tokio::spawn(async move { opened.wait().await });
    }
}

#[cfg(windows)]
fn show(link: &str) {
    use std::ptr::{null, null_mut};

    use windows_sys::Win32::UI::{Shell::ShellExecuteW, WindowsAndMessaging::SW_SHOWNORMAL};

    let link: Vec<u16> = link.encode_utf16().chain([0]).collect();
    // The call may wait for a browser that asks this program for the page.
    // SAFETY: the link ends with a zero, and the other arguments are optional.
    std::thread::spawn(move || unsafe {
        ShellExecuteW(null_mut(), null(), link.as_ptr(), null(), null(), SW_SHOWNORMAL);
    });
}
