"""The parts of the repair at a start: survey.py looks, plan.py decides, and the others fetch. See start_repair.py."""
