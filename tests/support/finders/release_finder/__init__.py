"""Looks for releases about which Shoal's verdicts and the site's visitors disagree.

Each case deploys a working stack to a lab, and then a broken or odd second release. Many cases run
at the same time, because nearly all of their time is waiting.

case.py       draws a case, which is one line of text
stack.py      the image and the compose files
app.sh        the program of the tasks: a web server, or a worker
page.sh       the pages of the web server
page.php      the same for PHP-FPM
connection.sh the web server for fronts that reuse their connections
job_queue.py  the workers' queue, to which all tasks also say when they start and break
visitors.py   load a page with its files, or wait for a job to be done
commands.py   runs the real commands, without the cost of their imports
facts.py      what the judge gets to see
judge.py      the rules, and what they allow
runs.py       runs cases on a lab
"""
