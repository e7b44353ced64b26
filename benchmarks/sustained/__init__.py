"""A cluster under sustained load and bursts, with slow links, slow disks and little memory."""
