"""Every kind of damage to every file of a data directory, after a clean stop and after a kill."""

from support.data_directory import HARMS, Image, sweep


def test_no_damaged_file_leads_to_a_silent_start_with_less(tmp_path):
    image = Image(tmp_path)
    sweep(image, tmp_path, [image.stopped, image.killed], lambda rng: HARMS)
