# test_install.py runs these tests in a Python environment that has the wheel.
collect_ignore = ["test_fixture.py"]
