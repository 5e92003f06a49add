"""home.py DIRECTORY STATE: starts Home Assistant with its recorder, gives a sensor a state, and stops it.

The command `hass` would add the web server, discovery and the download of packages. This starts the core and
the recorder as that does, and no integration that uses the network.
"""

import asyncio
import logging
import sys

from homeassistant import bootstrap, config_entries, core, loader
from homeassistant.helpers import recorder
from homeassistant.setup import async_setup_component

CONFIGURATION = {"recorder": {"db_max_retries": 2, "db_retry_wait": 1, "commit_interval": 0}}


async def main(directory, state):
    hass = core.HomeAssistant(directory)
    hass.config.skip_pip = True
    loader.async_setup(hass)
    hass.config_entries = config_entries.ConfigEntries(hass, CONFIGURATION)
    await bootstrap.async_load_base_functionality(hass)
    recorder.async_initialize_recorder(hass)
    has_recorder = await async_setup_component(hass, "recorder", CONFIGURATION)
    await hass.async_start()
    if has_recorder:
        instance = recorder.get_instance(hass)
        await instance.async_recorder_ready.wait()
        hass.states.async_set("sensor.test", state)
        await hass.async_block_till_done()
        await instance.async_block_till_done()
        print("recorded", state)
    await hass.async_stop()


logging.basicConfig(level=logging.WARNING)
asyncio.run(main(*sys.argv[1:]))
