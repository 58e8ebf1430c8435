//! The files of ratings. An accepted file must have a user, an item and a finite rating in every row.

use windlass_common::plan::RatingColumns;
use windlass_data::TableFile;
use windlass_data::ratings::Ratings;

use crate::data_file;

pub(crate) fn examples() -> Vec<Vec<u8>> {
    let texts = [
        "userId,movieId,rating,timestamp\n1,31,2.5,1260759144\n1,7.0,4,1260759179\n2,31,,1260759182\n",
        "1::1193::5::978300760\n1::661::3::978302109\n",
        "196\t242\t3\n186\t302\t-1\n",
        "1,2,-2e-30\n3,4,1e14\n",
        "ann  \"b7\" 1\nbob 007 0.5\n",
        "Export\n\nitem;user;score\n\"two\nlines\";é;3,5\nx;\"a;b\";NA\nx;y;1\n;;\n",
    ];
    texts.map(Vec::from).into()
}

pub(crate) fn check(input: &[u8]) -> bool {
    data_file::check(input, |file| {
        let (ratings, _) = Ratings::read_parts(&[TableFile::new(file)], &RatingColumns::default())?;
        assert_eq!([ratings.users.len(), ratings.items.len()], [ratings.values.len(); 2]);
        assert!(ratings.scale().deviation.is_finite());
        Ok(ratings.fingerprint())
    })
}
