//! Finds the mistakes in a bundle's templates and system files before any machine does.

use std::fs;
use std::path::Path;

use super::Location;
use super::listing::Remarks;
use crate::{Error, Manifest, Result, SystemFile, code};

pub(super) fn check(manifest: &Manifest, locations: &[Vec<Location>], remarks: &mut Remarks) -> Result<()> {
    let files = manifest.archives.iter().flat_map(|archive| &archive.files);
    for (file, location) in files.zip(locations.iter().flatten()) {
        let Location::File(location) = location else {
            continue;
        };
        for service in &manifest.services {
            for template in service
                .templates
                .iter()
                .filter(|template| template.path() == file.path)
            {
                let tried = service.try_template(manifest, template, &read(location)?);
                tried.map_err(|why| {
                    Error::new(code::SOURCE, format!("the service {:?}: {why}", service.name))
                })?;
            }
        }
        for entry in &manifest.system_files {
            if entry
                .sources(&manifest.settings)
                .is_ok_and(|all| all.contains(&file.path))
            {
                check_system_file(manifest, entry, location, remarks)?;
            }
        }
    }
    Ok(())
}

fn read(location: &Path) -> Result<String> {
    palyra_host::text::read(location).map_err(|error| Error::io("read", location, &error))
}

fn check_system_file(
    manifest: &Manifest,
    entry: &SystemFile,
    location: &Path,
    remarks: &mut Remarks,
) -> Result<()> {
    let bytes = fs::read(location).map_err(|error| Error::io("read", location, &error))?;
    let tried = entry.try_source(manifest, &bytes);
    tried.map_err(|why| Error::new(code::SOURCE, format!("the file {}: {why}", entry.path)))?;
    if entry.template.is_none()
        && let Ok(text) = std::str::from_utf8(&bytes)
        && (text.starts_with('\u{feff}') || text.contains("\r\n"))
    {
        remarks.warnings.insert(format!(
            "{location:?} has a BOM or the line ends of Windows (CRLF), which most programs on Linux misread; save it \
             as UTF-8 with LF"
        ));
    }
    Ok(())
}
