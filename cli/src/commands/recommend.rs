//! Implements `windlass recommend`, which ranks the items that a user has not rated.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};
use windlass_common::exit::Exit;
use windlass_common::plan::{Plan, RatingColumns};
use windlass_process::{Failure, OrExit, Outcome, print, remark, remark_once};
use windlass_report::csv_row;
use windlass_runs::evaluation::dataset;
use windlass_runs::evaluation::recommender::{Recommender, columns_in, note_columns};
use windlass_runs::run_dir::model_file;
use windlass_worker::data::ratings::{RatingReader, for_each_part, key_of, rating_files};
use windlass_worker::data::{DataError, ReadRules, TableFile};

use crate::args::RecommendFlags;
use crate::ui::format::rating;

/// Prints the best items with their predicted ratings.
pub(super) fn run(flags: &RecommendFlags) -> Outcome<()> {
    let (plan, file) = model_file::find_built_in(&flags.run)?;
    let Some(schema) = plan.ratings() else {
        let message = format!(
            "the run in {} trained {}, which is not a recommender",
            flags.run.display(),
            plan.model.name
        );
        return Err(Failure::new(Exit::Input, message)
            .with_hint("train one with `windlass train --model mf:20 --data ratings.csv`"));
    };
    let rules = ReadRules::of(&plan);
    let (model, user) = (Recommender::load(&file, &plan, schema.scale)?, key_of(flags.user.trim(), rules));
    if model.users.get(user).is_none() {
        return Err(Failure::new(Exit::Input, format!("the model has not been trained on any rating by the user {:?}", flags.user))
            .with_hint("spell the id as in the ratings file; a user whose ratings were all held out for testing is also unknown"));
    }
    let files =
        rating_files(dataset::locate(&plan, flags.data.as_deref())?, schema, rules).or_exit(Exit::Input)?;
    let mut catalog = Catalog::default();
    catalog.read(&files.train, &plan, user).or_exit(Exit::Input)?;
    match files.test.first() {
        Some(test) if test.exists() => catalog.read(&files.test, &plan, user).or_exit(Exit::Input)?,
        Some(test) => remark(&format!(
            "warning: {} is missing, so items that the user rated there may be listed [missing-test-file]",
            test.display()
        )),
        None => {}
    }
    let ranked = catalog.rank(&model, user);
    if ranked.is_empty() {
        remark("note: this user has rated every item of the file that the model knows");
    }
    let best = ranked.into_iter().take(flags.top.get()).map(|(score, id)| (id, schema.scale.rating(score)));
    if flags.json {
        let items: Value = best.map(|(id, predicted)| json!({ "item": id, "rating": predicted })).collect();
        return print(&format!("{items:#}\n"));
    }
    let lines = best.map(|(id, predicted)| csv_row(&[id, &rating(predicted)]));
    print(&(csv_row(&["item", "rating"]) + &String::from_iter(lines)))
}

/// The items in the ratings files.
#[derive(Default)]
struct Catalog {
    /// The original id of each key.
    ids: HashMap<u64, String>,
    /// The items that the user has rated.
    rated: HashSet<u64>,
}

impl Catalog {
    fn read(&mut self, files: &[TableFile], plan: &Plan, user: u64) -> Result<(), DataError> {
        let columns = columns_in(&files[0], plan, remark_once);
        let is_unusual =
            |reader: &RatingReader<'_>| columns != RatingColumns::default() || !reader.has_header();
        note_columns(
            &files[0],
            RatingReader::open_pairs(&files[0], &columns).ok().filter(is_unusual),
            remark_once,
        );
        // A row without a rating does not count, unless the file has no such column at all.
        let has_ratings = RatingReader::open(&files[0], &columns).is_ok();
        for_each_part(files, &columns, has_ratings, |reader| {
            while let Some(row) = reader.next_row()? {
                let item = key_of(&row.item, ReadRules::of(plan));
                self.rated.extend((key_of(&row.user, ReadRules::of(plan)) == user).then_some(item));
                self.ids.entry(item).or_insert_with(|| row.item.into_owned());
            }
            Ok(())
        })
    }

    /// The score and the id of each trained item that is not rated, from best to worst.
    fn rank(&self, model: &Recommender, user: u64) -> Vec<(f32, &str)> {
        let candidates =
            self.ids.iter().filter(|&(item, _)| !self.rated.contains(item) && model.knows(user, *item));
        let mut ranked = Vec::from_iter(candidates.map(|(&item, id)| (model.score(user, item), id.as_str())));
        ranked.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(b.1)));
        ranked
    }
}
