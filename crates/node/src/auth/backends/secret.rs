//! A backend's own password, from a setting or from a file.

use std::path::Path;

use menzil_base::text_file::Text;

/// The value of `setting`, or the content of `{setting}_file` without its final line endings.
pub(super) fn read(
    setting: &str,
    value: Option<&str>,
    file: Option<&Path>,
) -> Result<Option<String>, String> {
    let Some(path) = file else {
        return Ok(value.map(str::to_owned));
    };
    if value.is_some() {
        return Err(format!(
            "both {setting} and {setting}_file are set: remove one of them"
        ));
    }
    let error_prefix = format!("{setting}_file {}", path.display());
    let bytes = std::fs::read(path)
        .map_err(|error| format!("{error_prefix}: cannot read the file: {error}"))?;
    let text = Text::decode(&bytes)
        .into_valid_text()
        .map_err(|error| format!("{error_prefix}:{}: {error}", error.line))?;
    Ok(Some(text.trim_end_matches('\n').to_owned()))
}
