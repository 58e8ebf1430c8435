//! Finds the files that a command's flags stand for, which the hosts get whatever their size or mode.

use std::fs;
use std::path::{Path, PathBuf};

use windlass_checkpoint::tables_path;
use windlass_runs::evaluation::dataset::test_path;
use windlass_runs::run_dir::{MODEL_FILE, PLAN_FILE, read_plan};
use windlass_worker::data::{ReadRules, TextFiles};

/// The paths that exist on this machine. Any other input may exist on the hosts. `values` has those of each flag.
pub(super) fn find(values: impl Fn(&str) -> Vec<String>) -> Vec<PathBuf> {
    let paths = |flag| Vec::from_iter(values(flag).into_iter().map(PathBuf::from));
    let (mut data, mut test) = (paths("data"), paths("test-data"));
    // The data that a plan names is an input too. An absolute path there refers to the hosts.
    let plans = paths("plan").into_iter().chain(paths("resume").into_iter().map(|run| run.join(PLAN_FILE)));
    for plan in plans.filter(|plan| plan.is_file()).flat_map(|plan| read_plan(&plan)) {
        data.extend(
            Some(PathBuf::from(&plan.data.path))
                .filter(|path| path.is_relative() && values("data").is_empty()),
        );
        test.extend(test_path(&plan).filter(|path| path.is_relative()).map(Path::to_owned));
    }
    let mut inputs = [paths("plan"), paths("worker-program")].concat();
    for path in paths("init-from") {
        let model = if path.is_dir() { path.join(MODEL_FILE) } else { path.clone() };
        inputs.extend([tables_path(&model), model, path]);
    }
    inputs.extend(data.iter().flat_map(|path| data_files(path, test.first().map(PathBuf::as_path))));
    inputs.extend(
        test.iter()
            .flat_map(|path| TextFiles::of_test(path, ReadRules::default()))
            .flatten()
            .map(|file| file.to_path_buf()),
    );
    inputs.extend(data.into_iter().chain(test));
    inputs.retain(|path| path.exists());
    inputs
}

/// The files of a dataset that the readers open.
fn data_files(path: &Path, test: Option<&Path>) -> Vec<PathBuf> {
    if let Ok(Some(files)) = TextFiles::find(path, test, ReadRules::default()) {
        return files.train.iter().chain(&files.test).map(|file| file.to_path_buf()).collect();
    }
    let is_idx = |name: &str| name.contains("idx") || name.contains("ubyte");
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter(|entry| is_idx(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}
