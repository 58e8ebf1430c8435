//! Writes the command with which ssh starts an agent. The login shell may be bash, zsh, fish or tcsh, so it only runs
//! `--remote-setup`, and leaves the rest to `/bin/sh`.

use crate::message::BUILDS;

/// The line that shows that the setup has succeeded.
pub(super) const SET_UP: &str = "windlass has a shell";
/// Precedes the host's system and architecture. The host then reads a line with a size, and that much of `windlass`.
pub(super) const MISSING: &str = "windlass is missing on ";
/// The files that are sent last, so that they show that a build's programs and its package are complete.
pub(super) const LAST_PROGRAM: &str = "bin/windlass-worker";
pub(super) const LAST_MODULE: &str = "python/windlass/__init__.py";

/// Starts the host's own `windlass` if that is this build, and otherwise the one in the cache. It is one line for tcsh.
const SCRIPT: &str = r#"
    printf '\n%s\n' "$set_up";
    if [ "$(windlass --version 2>/dev/null </dev/null)" = "windlass $version" ]; then exec windlass node; fi;
    tools=$PATH:/usr/bin:/bin;
    build=$HOME/.windlass/$name-$(PATH=$tools; uname -m);
    [ -e "$build/$last" ] || (
        PATH=$tools; umask 077;
        echo "$missing$(uname -sm)";
        read -r size && mkdir -p "$build/bin" && file=$(mktemp "$build/bin/.XXXXXX") || exit;
        trap 'rm -f "$file"' EXIT;
        head -c "$size" >"$file" && [ $(wc -c <"$file") = "$size" ] && chmod 700 "$file" || exit;
        found=$("$file" --version) || exit;
        [ "$found" = "windlass $version" ] || { echo "it is $found, but the command is $version" >&2; exit 1; };
        [ -e "$build/bin/windlass" ] || mv -n "$file" "$build/bin/windlass" || [ -e "$build/bin/windlass" ];
    ) || exit;
    exec "$build/bin/windlass" node
"#;

/// With `is_interactive`, the setup runs in a shell that has read all of `.bashrc`, where conda defines its command.
pub(super) fn command(version: &str, setup: Option<&str>, has_script: bool, is_interactive: bool) -> String {
    let name = format!("{BUILDS}/{}", version.replace(" (build ", "-").replace(')', ""));
    let last = if has_script { LAST_MODULE } else { LAST_PROGRAM };
    let variables =
        [("set_up", SET_UP), ("missing", MISSING), ("version", version), ("name", &name), ("last", last)];
    let script = String::from_iter(variables.map(|(name, value)| format!("{name}=\"{value}\"; ")))
        + &Vec::from_iter(SCRIPT.split_whitespace()).join(" ");
    let in_sh = |script: &str| format!("exec /bin/sh -c {}", quote(script));
    let Some(setup) = setup else { return in_sh(&script) };
    let after_setup = |script: &str| format!("eval {} </dev/null && {}", quote(setup), in_sh(script));
    if !is_interactive {
        return after_setup(&script);
    }
    // `.bashrc` may start a program that reads its standard input.
    let command = after_setup(&format!("exec <&3 3<&-; {script}"));
    in_sh(&format!("exec \"$SHELL\" -i -c {} 3<&0 </dev/null", quote(&command)))
}

/// Quotes a word for any of these shells. Within single quotes, fish gives a meaning to `\`, and tcsh to `!`.
fn quote(word: &str) -> String {
    let escape = |c: char| if "'\\!".contains(c) { format!("'\\{c}'") } else { c.into() };
    format!("'{}'", String::from_iter(word.chars().map(escape)))
}
